"""The peer of dkim_peer.rs: verifies and signs a batch of messages with dkimpy.

Reads lines of `kind forms fields signatures message`, the last two in base64. Writes for each the
result for the signatures, and a signature of its own.
"""
import base64
import sys

import dkim


def record(name, timeout=None):
    return open(name.decode().split(".")[0] + ".dns", "rb").read()


def verify(kind, message):
    if kind == b"arc":
        return dkim.arc_verify(message, dnsfunc=record)[0] == b"pass"
    return dkim.verify(message, dnsfunc=record)


key = open("peer.key", "rb").read()
for number, line in enumerate(sys.stdin.buffer):
    kind, forms, fields, ours, message = line.split()
    ours, message = base64.b64decode(ours), base64.b64decode(message)
    theirs = dkim.sign(message, b"peer", b"x.example", key, canonicalize=forms.split(b"/"),
                       include_headers=fields.split(b":"), length=number % 5 == 0)
    print("pass" if verify(kind, ours + message) else "fail", base64.b64encode(theirs).decode())
