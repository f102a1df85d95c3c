"""What tools/report/test_report.py shares with other tests."""

from html.parser import HTMLParser

HOSTILE = "<img src=x onerror=alert(1)> & <script>alert(2)"


class Page(HTMLParser):
    """Tags that would load or run something, and those that were not closed."""

    def __init__(self, text):
        super().__init__()
        self.open = []
        self.wrong = []
        self.feed(text)

    def handle_starttag(self, tag, attributes):
        names = dict(attributes)
        if tag in ("script", "img", "link", "iframe") or {"src", "href", "onerror"} & names.keys():
            self.wrong.append(tag)
        if tag != "meta":
            self.open.append(tag)

    def handle_endtag(self, tag):
        if self.open.pop() != tag:
            self.wrong.append(f"/{tag}")
