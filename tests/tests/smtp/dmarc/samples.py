"""Signs sample messages, and checks them with dkimpy, pyspf and authheaders.

samples.py DNS:PORT KEY INPUT OUTPUT CLIENT...

Reads the messages in INPUT. Writes variants of them to OUTPUT, and prints a JSON object for each: its file, client
and sender, and the results.
"""

import itertools
import json
import pathlib
import sys

import authheaders
import dkim
import dns.resolver

SAMPLES = 200
DOMAINS = [
    "strictsample.org", "sub.strictsample.org", "softsample.org", "movedsample.org", "hostssample.org", "macrosample.org",
    "loopsample.org", "wrongsample.org", "plainsample.org",
]
HELO = "client.example.org"
REPLACED = (b"from", b"sender", b"dkim-signature", b"authentication-results")


def split(message):
    """Returns the fields and the body, or nothing if there is a line that belongs to no field."""
    header, _, body = message.partition(b"\r\n\r\n")
    fields = []
    for line in header.split(b"\r\n"):
        name = line.split(b":")[0]
        if line[:1] in (b" ", b"\t") and fields:
            fields[-1] += b"\r\n" + line
        elif b":" in line and name and all(32 < byte < 127 for byte in name):
            fields.append(line)
        else:
            return None
    return [field for field in fields if field.split(b":")[0].lower() not in REPLACED], body


def sign(message, domain, canonical):
    return dkim.sign(message, b"s1", domain.encode(), KEY, canonicalize=canonical) + message


RELAXED, SIMPLE = (b"relaxed", b"relaxed"), (b"simple", b"simple")
WAYS = [
    lambda message, domain: message,
    lambda message, domain: sign(message, domain, RELAXED),
    lambda message, domain: sign(message, domain, SIMPLE),
    lambda message, domain: sign(message, domain, RELAXED) + b"added\r\n",
    lambda message, domain: sign(message, domain, RELAXED).replace(b"Subject: ", b"Subject: new ", 1),
    lambda message, domain: sign(message, "softsample.org", RELAXED),
    # White space that only one canonical form ignores.
    lambda message, domain: sign(message, domain, RELAXED).replace(b"Subject: ", b"subject:   ", 1) + b"\r\n\r\n",
]

server, key, source, target, *clients = sys.argv[1:]
KEY = pathlib.Path(key).read_bytes()
resolver = dns.resolver.Resolver(configure=False)
address, port = server.rsplit(":", 1)
resolver.nameservers, resolver.port = [address], int(port)
dns.resolver.default_resolver = resolver

messages = [split(path.read_bytes()) for path in sorted(pathlib.Path(source).iterdir())]
messages = [message for message in messages if message]
cases = itertools.product(clients, WAYS, DOMAINS)
for number, ((fields, body), (client, way, domain)) in enumerate(zip(itertools.cycle(messages), itertools.cycle(cases))):
    if number == SAMPLES:
        break
    fields = [b"From: a@" + domain.encode(), b"Subject: sample", b"X-Sample: %d" % number] + [
        field for field in fields if field.split(b":")[0].lower() != b"subject"
    ]
    message = way(b"\r\n".join(fields) + b"\r\n\r\n" + body, domain)
    path = pathlib.Path(target, str(number))
    path.write_bytes(message)
    sender = "a@" + domain
    by_spf = authheaders.check_spf(client, sender, HELO)
    by_dkim = authheaders.check_dkim(message)
    by_dmarc = authheaders.check_dmarc(message, by_spf, by_dkim)
    print(json.dumps({
        "file": str(path), "client": client, "sender": sender, "spf": by_spf.result, "dkim": by_dkim.result,
        "dmarc": by_dmarc.result, "policy": getattr(by_dmarc, "policy", None), "signed": b"DKIM-Signature:" in message,
    }))
