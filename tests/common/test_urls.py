"""Which URLs have a secret, and which secrets fsspec gets for a URL."""

import pytest

from hpcai.common import urls
from hpcai.errors import UsageError

WITH_SECRETS = {
    "data-files:https://ada:dummy@host/a": "data-files:https://host/a",
    "HTTP://dummy@host:80/a@1": "HTTP://host:80/a@1",
    "https://ada:dum@my@host/a": "https://host/a",
    "https://ada:du/m#m?y@host/a": "https://host/a",
    "https://ada:dum my@[::1]/a": "https://[::1]/a",
    "s3://KEY:/dummy+@bucket/run": "s3://bucket/run",
    "zip://a::simplecache::ftp://ada:dummy@host/b.zip": "zip://a::simplecache::ftp://host/b.zip",
    "https://host/a?X-Amz-Date=1&X-Amz-Signature=dummy/1&b=2": "https://host/a",
    "simplecache::https://host/a?access_token=dummy": "simplecache::https://host/a",
    "https://host/a?authz=dummy": "https://host/a",
    "https://host/a?download=1&code=dummy": "https://host/a",
    "https://host/a?raw;ref.ticket=dummy": "https://host/a",
    "abfs://container/a?sig=dummy": "abfs://container/a",
}

WITHOUT_SECRETS = [
    "https://host.example:8080/model@v1/a.parquet?download=1&revision=a/b",
    "https://host/part-?/key=5/*.parquet",
    "postgresql://host/database?sslmode=require",
    "http://[::1]:80/a@b",
    "sftp://ada@host/a",
    "abfs://container@account.dfs.core.windows.net/a",
    "github://owner:repository@main/a",
    "hf://datasets/owner/name@main/a",
    "zip://wrfout_00:00:00::s3://bucket/a@b.zip",
    "s3://bucket/part-?/key=5/*.parquet",
    "runs/a:b@c?key=1",
]


@pytest.mark.parametrize("url", WITH_SECRETS)
def test_a_secret_is_refused_and_not_quoted(url):
    with pytest.raises(UsageError, match="--data: expected a URL without") as error:
        urls.require_no_secret("--data", url)
    assert "dum" not in str(error.value)
    assert urls.without_secrets(url) == WITH_SECRETS[url]


@pytest.mark.parametrize("url", WITHOUT_SECRETS)
def test_other_urls_stay(url):
    urls.require_no_secret("--data", url)
    assert urls.without_secrets(url) == url


def test_a_password_that_looks_like_a_port_is_refused_and_a_stored_path_stays():
    url = "https://ada:123/dummy@host/a"
    with pytest.raises(UsageError, match="%40.*netrc"):
        urls.require_no_secret("--data", url)
    urls.require_no_secret("--data", url.replace("@", "%40"))
    assert urls.without_secrets(url) == url


def test_a_secret_goes_only_to_its_own_host(monkeypatch, tmp_path):
    (tmp_path / ".netrc").write_text("machine host login ada password dummy\ndefault login all\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("HPCAI_SIGNED_URLS", "https://other?sig=1 https://third/a?sig=2")
    assert urls.fsspec_options("ftp://host/a") == {"ftp": {"username": "ada", "password": "dummy"}}
    assert urls.fsspec_options("https://other/a") == {"https": {"params": [("sig", "1")]}}
    for url in ("https://other.example/a", "https://third/ab", "ftp://bob@host/a", "s3://host/a"):
        assert urls.fsspec_options(url) == {}
