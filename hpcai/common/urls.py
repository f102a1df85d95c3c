"""Secrets for URLs: refused within a URL, and looked up only when fsspec connects.

Logs, errors, checkpoints and batch scripts all hold URLs, and `ps` shows a command line to every
user of a node. So a URL that hpcai has accepted has no secret, and may be printed and stored.
"""

from __future__ import annotations

import os
import re
from typing import Any

from hpcai.errors import UsageError

# Only HTTP's user names are tokens; sftp://ada@host and abfs://container@account have no secret.
_HTTP_LOGIN = r"\bhttps?://(?P<secret>[^/?#\s]*@)"

_PASSWORD = r"""(?x)
    \b(?!(?:git|github|zip|tar|file):)  # their colons belong to paths and revisions
    \w+://(?P<secret>
        [^/\s:@\[]*:
        (?!:|\d+(?:[/?\s]|$))  # neither a chain of URLs nor a port
        (?:[^/]*|\S*?)@  # people paste passwords unescaped, with @ or /
    )"""

# ada:123/x@host may also be a host, a port and a path. Since it may, it is not cut when stored.
_PASSWORD_LIKE_PORT = r"\b(?:https?|s3)://(?!localhost:)[\w-]+:\d+[/?]\S*@"

# Servers name their secrets as they like, so only these parameters pass. The ? of a pattern such
# as part-?/key=5 is followed by no NAME=.
_HTTP_QUERY = r"""(?x)
    \bhttps?://[^?\s]*(?P<secret>
        \?(?:\S*?[&;?])?
        (?!(?:download|dl|raw|inline|format|v|version|versionid|rev|revision|ref|branch|tag)=)
        [^\s&;?/=]+=
        [^\s'"]*
    )"""

# Other schemes have harmless parameters of any name, such as those of a database's URL.
_SIGNED_QUERY = r"""(?x)
    ://[^?\s]*(?P<secret>
        \?(?:\S*?&)?[\w.-]*?
        (?:sig|signature|hmac|token|jwt|key|secret|password|passwd|pwd|credential|auth)=
        [^\s'"]*
    )"""

_NETRC_ADVICE = (
    "write `machine HOST login USER password PASSWORD` into ~/.netrc; S3 takes $AWS_ACCESS_KEY_ID "
    "and $AWS_SECRET_ACCESS_KEY"
)

_QUERY_ADVICE = "export the whole URL as HPCAI_SIGNED_URLS, and give it here without its query"

_ADVICE_BY_PATTERN = {
    _PASSWORD: _NETRC_ADVICE,
    _HTTP_LOGIN: _NETRC_ADVICE,
    _PASSWORD_LIKE_PORT: f"write an @ of the path as %40; for a password, {_NETRC_ADVICE}",
    _HTTP_QUERY: _QUERY_ADVICE,
    _SIGNED_QUERY: _QUERY_ADVICE,
}


def require_no_secret(where: str, text: str, advice: str = "") -> None:
    """Raise UsageError if a URL in the text has a password, or a query that may be a secret.

    where: the option or argument, for the message, which does not quote the text.
    advice: for a URL that another program than hpcai opens.
    """
    if "://" not in text:
        return
    for pattern, own_advice in _ADVICE_BY_PATTERN.items():
        if re.search(pattern, text, re.IGNORECASE):
            raise UsageError(
                f"{where}: expected a URL without a password or a query that may be secret, got "
                f"one with it, which logs and stored files would show; {advice or own_advice}"
            )


def without_secrets(value: Any) -> Any:
    """Return a value of JSON without the secrets of its URLs.

    >>> without_secrets({"data": ["https://ada:secret@host/a.parquet?token=secret"]})
    {'data': ['https://host/a.parquet']}
    """
    if isinstance(value, dict):
        return {name: without_secrets(member) for name, member in value.items()}
    if isinstance(value, list):
        return [without_secrets(member) for member in value]
    if isinstance(value, str) and "://" in value:
        for pattern in (_PASSWORD, _HTTP_LOGIN, _HTTP_QUERY, _SIGNED_QUERY):
            value = re.sub(pattern, _before_secret, value, flags=re.IGNORECASE)
    return value


def _before_secret(match: re.Match[str]) -> str:
    return match[0].removesuffix(match["secret"])


def local_path(url: str) -> str:
    """Return the local file or folder that a URL reads, such as its archive; else the URL."""
    if "://" not in url:
        return url
    try:
        from fsspec.core import split_protocol, strip_protocol
    except ImportError:  # then nothing reads the URL, and its reader says so
        return url
    # Only the last link of a chain reaches storage. `url_to_fs` would open it.
    last_link = url.rpartition("::")[2]
    protocol, _ = split_protocol(last_link)
    return strip_protocol(last_link) if protocol in (None, "file", "local") else url


def fsspec_options(url: str) -> dict[str, Any]:
    """Return the options of fsspec's `url_to_fs` with the user's secrets for a URL."""
    # Here, since every command imports this module, and few open a URL.
    import base64
    from urllib.parse import parse_qsl, urlsplit

    # In a chain such as simplecache::https://host/a, only the last URL reaches a server.
    url = re.sub(r".*::(?=\w+://)", "", url)
    parts = urlsplit(url)
    user, password = _netrc_login(parts.hostname)
    options: dict[str, Any] = {}
    if parts.scheme in ("http", "https"):
        if user or password:
            login = base64.b64encode(f"{user}:{password}".encode()).decode()
            options["headers"] = {"Authorization": f"Basic {login}"}
        for signed_url in os.environ.get("HPCAI_SIGNED_URLS", "").split():
            place, _, query = signed_url.partition("?")
            if f"{url}/".startswith(f"{place.rstrip('/')}/"):
                options["params"] = parse_qsl(query, keep_blank_values=True)
    elif parts.scheme in ("ftp", "sftp", "smb") and user and parts.username in (None, user):
        options = {"username": user, "password": password}
    return {parts.scheme: options} if options else {}


def _netrc_login(host: str | None) -> tuple[str, str]:
    """Return the user and the password that ~/.netrc has for a host; empty if it has none."""
    import netrc

    try:
        # Not `authenticators`, whose default entry would send a password to any host.
        user, _, password = netrc.netrc(os.path.expanduser("~/.netrc")).hosts[host or ""]
    except (OSError, KeyError, UnicodeError, netrc.NetrcParseError):
        # Public data must not depend on that file, and the parser's errors quote its words.
        return "", ""
    return user, password or ""
