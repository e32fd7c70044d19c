"""A visitor of the dashboard without a browser."""

import html
import re
from contextlib import closing
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from urllib.parse import urlencode, urlsplit

LOGIN = {"user": "admin", "password": "a long test password"}
MARKUP = '"></pre></textarea><img src=x onerror=alert(1)>{{7*7}}'


def words(markup):
    """The text of a page."""
    return html.unescape(re.sub(r"(<[^>]*>|\s)+", " ", markup))


def fields_of(page):
    markup, fields = page.rpartition("<form")[2], {}
    for tag in re.findall("<input[^>]*>", markup):
        given = dict(re.findall(r'(\w+)="(.*?)"', tag))
        if given.get("type") != "checkbox" or " checked" in tag:
            fields[given["name"]] = html.unescape(given.get("value", ""))
    return fields | dict(re.findall(r'<select name="(\w+)".*?value="(\w+)" selected', markup))


class Visitor:
    """An HTTP client that keeps cookies and the last page's CSRF token."""

    def __init__(self, endpoint):
        self.endpoint, self.cookies, self.csrf = endpoint, SimpleCookie(), ""

    def request(self, method, path, body=None, headers=None):
        cookie = "; ".join(f"{name}={each.value}" for name, each in self.cookies.items())
        with closing(HTTPConnection(urlsplit(self.endpoint).netloc)) as connection:
            connection.request(method, path, body, {"Cookie": cookie, **(headers or {})})
            response = connection.getresponse()
            response.text = response.read().decode()
        for line in response.headers.get_all("set-cookie", ()):
            self.cookies.load(line)
        if match := re.search(r'name="csrf" value="(\w+)"', response.text):
            self.csrf = match[1]
        return response

    def get(self, path):
        return self.request("GET", path)

    def submit(self, path, headers=None, **fields):
        """Post these fields. Without a `queue_id`, they are for whichever queue has the name."""
        return self.request("POST", path, urlencode({"csrf": self.csrf, "queue_id": "", **fields}), headers)

    def post(self, path, headers=None, **fields):
        """Submit a form, and answer its question, if it has one, with yes."""
        response = self.submit(path, headers, **fields)
        if 'id="question"' in response.text:
            return self.submit(path, headers, **fields_of(response.text))
        return response

    def log_in(self, **fields):
        self.get("/ui/login")
        assert self.post("/ui/login", **fields).status == 303
        assert self.get("/ui").status == 200
        return self

    def pages(self, path):
        while path:
            yield (text := self.get(path).text)
            link = re.search(r'rel="next" href="(.*?)"', text)
            path = link and html.unescape(link[1])

    def read(self, path):
        response = self.get(path)
        assert response.status == 200, words(response.text)
        return words(response.text)

    def form(self, path):
        """The fields that a browser would submit from the page's last form, unedited."""
        return fields_of(self.get(path).text)

    def do(self, path, **fields):
        """Submit a form that must succeed, and return where it leads."""
        response = self.post(path, **fields)
        assert response.status == 303, words(response.text)
        return response.headers["location"]
