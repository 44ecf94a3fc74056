"""Generates messages with folded, split and encoded file names and boundaries.

The arguments are a seed and the number of messages. Each line of the output has a message, and then the
names in it, all in Base64. The two parsers of `email` confirm that the messages mean these names. Each
garbles or misses some valid forms, so only a share of them is demanded.
"""

import base64
import email
import email.policy
import random
import sys

NAMES = ["setup.exe", "My Report.pdf.EXE", "Übung (1).js", "請求書.scr", "it's; 100%.com", 'a"b\\c.bat']
CHARSETS = ["utf-8", "utf-16", "utf-16be", "utf-16le", "iso-8859-1"]
rng = random.Random(int(sys.argv[1]))


def gap(chance=0.25):
    gaps = [" ", "\r\n ", "\r\n ", "\r\n\t", " \r\n  ", "\r\n (a comment) ", "\r\n \r\n "]
    return rng.choice(gaps) if rng.random() < chance else ""


def pieces(text):
    cuts = sorted(rng.sample(range(1, len(text)), rng.randrange(min(len(text), 12))))
    return [text[start:end] for start, end in zip([0] + cuts, cuts + [len(text)])]


def word(text):
    if text.replace(".", "").isalnum() and rng.random() < 0.5:
        return text
    text = text.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + text.replace(" ", rng.choice([" ", "\r\n "])) + '"'


def encoded(text):
    charset = rng.choice([each for each in CHARSETS if text.encode(each, "replace").decode(each) == text])
    return charset, text.encode(charset)


def escaped(data):
    return "".join(chr(byte) if bytes([byte]).isalnum() and rng.random() < 0.7 else f"%{byte:02X}" for byte in data)


def encoded_word(text):
    charset, data = encoded(text)
    if rng.random() < 0.5:
        return f"=?{charset}?B?{base64.b64encode(data).decode()}?="
    return f"=?{charset}?Q?{escaped(data).replace('%', '=')}?="


def parameter(name, value):
    forms = ["extended", "extended sections"] + ["plain", "sections"] * value.isascii() + ["words"] * (name != "boundary")
    form = rng.choice(forms)
    if form == "plain":
        pairs = [(name, word(value))]
    elif form == "sections":
        pairs = [(f"{name}*{number}", word(piece)) for number, piece in enumerate(pieces(value))]
    elif form == "words":
        pairs = [(name, '"' + rng.choice([" ", "\r\n "]).join(map(encoded_word, pieces(value))) + '"')]
    else:
        charset, data = encoded(value)
        texts = [escaped(piece) for piece in ([data] if form == "extended" else pieces(data))]
        texts[0] = f"{charset}'{rng.choice(['', 'en'])}'{texts[0]}"
        pairs = [(f"{name}*" if form == "extended" else f"{name}*{number}*", text) for number, text in enumerate(texts)]
    rng.shuffle(pairs)
    case = rng.choice([str.lower, str.upper])
    return "".join(f"{gap()};{gap()}{case(key)}{gap()}={gap()}{text}" for key, text in pairs)


def part(depth, names):
    if depth == 0 or depth < 3 and rng.random() < 0.2:
        boundary = rng.choice(["b", "=_next part ", "----=_Part.", "a'(b)+,/:?"]) + str(rng.getrandbits(32))
        parts = "".join(f"--{boundary}\r\n{part(depth + 1, names)}\r\n" for _ in range(rng.randint(1, 2)))
        return f"Content-Type:{gap()}multipart{gap(0.02)}/{gap(0.02)}mixed{parameter('boundary', boundary)}\r\n\r\n{parts}--{boundary}--\r\n"
    if depth < 3 and rng.random() < 0.1:
        return f"Content-Type: message/{gap()}rfc822\r\n\r\n{part(depth + 1, names)}"
    names.append(str(len(names)) + rng.choice(NAMES))
    field, key = rng.choice([("Content-Type: application/octet-stream", "name"), ("Content-Disposition: attachment", "filename")])
    return f"{field}{parameter(key, names[-1])}\r\n\r\ncontent"


def found(message, policy):
    try:
        return {each.get_filename() for each in email.message_from_bytes(message, policy=policy).walk()} - {None}
    except (AttributeError, IndexError, TypeError, ValueError):
        return set()  # Each parser fails for some valid fields.


made = confirmed = 0
for _ in range(int(sys.argv[2])):
    names = []
    message = part(0, names).encode()
    new, old = found(message, email.policy.default), found(message, email.policy.compat32)
    made += len(names)
    confirmed += len(set(names) & (new | old))
    print(*(base64.b64encode(each).decode() for each in [message, *map(str.encode, names)]))
assert confirmed > made / 4, f"Python has found only {confirmed} of {made} names, so the messages prove little"
print(f"Python has found {confirmed} of {made} names", file=sys.stderr)
