"""Generates MIME messages, and reads their changed copies with Python's `email`.

    peer.py generate SEED COUNT     prints the messages in Base64, one on a line
    peer.py check TEXT              reads lines of a purpose, a message and its copy
"""

import base64
import email
import email.policy
import html.parser
import quopri
import random
import sys

WORDS = {
    "us-ascii": "plain", "utf-8": "Grüße😀", "iso-8859-1": "Grüße", "iso-8859-2": "Łódź", "iso-8859-15": "5€", "windows-1252": "“5€”",
    "windows-1251": "Привет", "koi8-r": "Привет", "iso-2022-jp": "会議です", "shift_jis": "表示する", "euc-jp": "会議", "gb2312": "会议",
    "big5": "會議", "euc-kr": "회의", "utf-16": "Grüße😀", "utf-16be": "Grüße",
    "x-unknown": "Grüße",
}
DOCUMENTS = [
    "<p>%s</p>",
    "<html><body>%s</body></html>\r\n",
    '<!DOCTYPE html>\r\n<HTML><HEAD><TITLE>t</TITLE><style>p { x: "<body>" }</style></HEAD><BODY class="a">%s</BODY></HTML>',
    '<!-- <body> --><meta content="><body>"><body>%s</body><!-- </body> -->',
]


def codec(charset):
    return "cp850" if charset == "x-unknown" else charset


def leaf(fields, content, encodings):
    encoding = random.choice(encodings)
    if encoding == "base64":
        content = base64.encodebytes(content).replace(b"\n", b"\r\n")
    elif encoding == "quoted-printable":
        content = quopri.encodestring(content.replace(b"\r\n", b"\n")).replace(b"\n", b"\r\n")
    return f"{fields}\r\nContent-Transfer-Encoding: {encoding}\r\n\r\n".encode() + content


def text(kind, more=""):
    charset = random.choice(list(WORDS))
    pieces = [WORDS[charset], "a=41", " ", "\t", "\r\n", "-- ", ".", "x" * 90]
    content = "".join(random.choices(pieces, k=random.choice([0, 1, 20, 20, 600])))
    if kind == "html":
        content = random.choice(DOCUMENTS) % content
    encodings = ["base64"] if "utf-16" in charset else ["base64", "quoted-printable", "8bit"]
    return leaf(f'Content-Type: text/{kind}; charset="{charset}"{more}', content.encode(codec(charset)), encodings)


def multipart(kind, *parts):
    boundary = b"--b%d" % random.getrandbits(40)
    body = b"".join(b"%s\r\n%s\r\n" % (boundary, part) for part in parts)
    return b"Content-Type: multipart/%s; boundary=%s\r\n\r\npreamble\r\n%s%s--" % (kind.encode(), boundary[2:], body, boundary)


OPAQUE = "\r\nContent-Description: opaque"


def picture():
    return leaf("Content-Type: image/png; name=a.png" + OPAQUE, random.randbytes(200), ["base64"])


def attachment():
    as_file = "\r\nContent-Disposition: attachment; filename=a" + OPAQUE
    enclosed = f"Content-Type: message/rfc822{OPAQUE}\r\n\r\nSubject: inner\r\n".encode() + text("plain")
    method = random.choice(["PUBLISH", "REQUEST"])
    calendar = leaf(f"Content-Type: text/calendar; method={method}{OPAQUE}", b"BEGIN:VEVENT\r\n", ["base64", "7bit"])
    return random.choice([picture(), text("plain", as_file), text("html", as_file), enclosed, calendar])


def follower(body):
    """After the body, even a text without a name is no part of it, except for the first page."""
    is_blank = len(body.partition(b"\r\n\r\n")[2]) <= 2
    has_page = b"text/html" in body and not is_blank
    more = random.choice(["", "\r\nContent-Disposition: inline", "\r\nContent-Disposition: file", "; name=a.txt"])
    return random.choice([attachment(), text(random.choice(["plain", "html"] if has_page else ["plain"]), more + OPAQUE)])


def message():
    rich = random.choice([text("html"), multipart("related", text("html"), picture())])
    body = random.choice([text("plain"), rich, multipart("alternative", text("plain"), rich)])
    shapes = [body, multipart("mixed", body, follower(body), follower(body)), multipart("mixed", attachment(), body, follower(body))]
    return b"From: a@example.org\r\nMIME-Version: 1.0\r\n" + random.choice(shapes * 3 + [picture()]) + b"\r\n"


class Visible(html.parser.HTMLParser):
    shown = ""

    def handle_data(self, data):
        if self.lasttag not in ("style", "title"):
            self.shown += data


def visible(part):
    content = part.get_payload(decode=True).decode(codec(part.get_content_charset()))
    if part.get_content_subtype() == "plain":
        return content
    parser = Visible()
    parser.feed(content)
    return "".join(parser.shown.split())


def bodies(part):
    if part["Content-Description"]:
        return []
    return [text for inner in part.get_payload() for text in bodies(inner)] if part.is_multipart() else [part]


def others(message):
    texts = [id(part) for part in bodies(message)]
    leaves = [part for part in message.walk() if not part.is_multipart() and id(part) not in texts]
    return [(part["Content-Type"], part.get_payload()) for part in leaves]


def check(added, purpose, raw_old, raw_new):
    old, new = (email.message_from_bytes(one, policy=email.policy.default) for one in (raw_old, raw_new))
    assert not any(part.defects for part in new.walk())
    if not bodies(old):
        assert visible(new.get_body(("plain",))) == added + "\r\n"
        assert [part.get_payload(decode=True) for part in new.walk() if part.get_filename()] == [old.get_payload(decode=True)]
        return
    assert others(old) == others(new), "an attachment has changed"
    # A text in UTF-16 is the one exception, because it is converted.
    if added.isascii() and not any("utf-16" in part.get_content_charset() for part in bodies(old)):
        assert len(raw_new) - len(raw_old) <= 2 * len(added) * len(bodies(old)) + 1024, "the copy is too large"
    for before, after in zip(bodies(old), bodies(new), strict=True):
        letter = visible(before)
        if before.get_content_subtype() == "html":
            top = bottom = "".join(added.split())
        else:
            top = added + "\r\n\r\n"
            bottom = ("\r\n" if letter[-1:] in "\n" else "\r\n\r\n") + added + "\r\n"
        assert visible(after) == (top + letter if purpose == "Banner" else letter + bottom), before.get_content_type()


if sys.argv[1] == "generate":
    random.seed(sys.argv[2])
    for _ in range(int(sys.argv[3])):
        print(base64.b64encode(message()).decode())
else:
    lines = sys.stdin.readlines()
    for purpose, *both in map(str.split, lines):
        both = [base64.b64decode(one) for one in both]
        try:
            check(sys.argv[2], purpose, *both)
        except AssertionError as error:
            sys.exit(f"{purpose}: {error}\n{both[0]}\n{both[1]}")
    print(len(lines))
