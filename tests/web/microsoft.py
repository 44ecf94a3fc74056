"""Imitates Exchange Online and Entra ID, as far as Microsoft's documentation describes them.

    microsoft.py DIR

DIR has ca.pem, and server.pem with server.key. Each message and each request for a token adds a line of JSON to DIR/seen.
"""
import base64, http.server, json, os, socketserver, ssl, sys, threading, urllib.parse

DIR = sys.argv[1]
TENANT, SUBMISSION, INTERNET, ENTRA = "127.30.36.1", "127.30.36.2", "127.30.36.3", "127.30.36.4"
# The mailboxes of the tenant, and their regions.
MAILBOXES = {"anna": "eu", "ben": "us", "carla": "eu", "dan": "us"}
PASSWORDS = {"one": "first secret", "two": "second:secret"}
LOCK = threading.Lock()
ACCESS, REFRESH = set(), ["refresh-0"]


def note(**facts):
    with LOCK, open(os.path.join(DIR, "seen"), "a") as file:
        file.write(json.dumps(facts) + "\n")


def tls():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(os.path.join(DIR, "server.pem"), os.path.join(DIR, "server.key"))
    context.load_verify_locations(os.path.join(DIR, "ca.pem"))
    context.verify_mode = ssl.CERT_OPTIONAL
    return context


TLS = tls()


class Smtp(socketserver.BaseRequestHandler):
    def say(self, reply):
        self.request.sendall(reply.encode() + b"\r\n")

    def ask(self, prompt):
        self.say("334 " + base64.b64encode(prompt.encode()).decode())
        return base64.b64decode(self.lines.readline()).decode()

    def encrypt(self):
        self.request = TLS.wrap_socket(self.request, server_side=True)
        self.lines, self.encrypted = self.request.makefile("rb"), True
        names = (self.request.getpeercert() or {}).get("subjectAltName", [])
        self.certificate = " ".join(name for _, name in names)

    def handle(self):
        self.host, port = self.server.server_address
        self.lines, self.encrypted = self.request.makefile("rb"), False
        self.certificate = self.user = self.helo = ""
        if port == 465:
            self.encrypt()
        self.say("220 mock Microsoft ESMTP MAIL Service ready")
        while line := self.lines.readline().decode().strip():
            verb, _, rest = line.partition(" ")
            if verb == "QUIT":
                return self.say("221 2.0.0 Service closing transmission channel")
            if verb == "STARTTLS":
                self.say("220 2.0.0 SMTP server ready")
                self.encrypt()
            else:
                self.say(getattr(self, verb.lower())(rest))

    def ehlo(self, name):
        self.helo = name
        last = "STARTTLS" if not self.encrypted else "AUTH LOGIN XOAUTH2" if self.host == SUBMISSION else "8BITMIME"
        return "250-mock\r\n250-PIPELINING\r\n250 " + last

    def auth(self, rest):
        if rest == "LOGIN":
            user = self.ask("Username:")
            good = self.ask("Password:") == PASSWORDS.get(user)
        elif rest.startswith("XOAUTH2 "):
            user, bearer = base64.b64decode(rest[8:]).decode().split("\x01")[:2]
            user, good = user.removeprefix("user="), bearer.removeprefix("auth=Bearer ") in ACCESS
        else:
            return "504 5.7.4 Unrecognized authentication type"
        self.user = user if good else ""
        return "235 2.7.0 Authentication successful" if good else "535 5.7.3 Authentication unsuccessful"

    def mail(self, _):
        self.to = []
        if self.host == SUBMISSION and not self.user:
            return "530 5.7.57 Client not authenticated to send mail"
        return "250 2.1.0 Sender OK"

    def rcpt(self, rest):
        address = rest[rest.index("<") + 1:rest.index(">")]
        region = lambda address: MAILBOXES.get(address.removesuffix("@example.edu"))
        if self.host == TENANT:
            # A partner connector with RestrictDomainsToCertificate, and Directory-Based Edge Blocking.
            if self.certificate != "mail.example.edu":
                return "550 5.7.51 TenantInboundAttribution; There is a partner connector configured"
            if not region(address):
                return "550 5.4.1 Recipient address rejected: Access denied"
            if self.to and region(address) != region(self.to[0]):
                return "452 4.5.3 Recipients belong to multiple regions ATTR38"
        self.to.append(address)
        return "250 2.1.5 Recipient OK"

    def data(self, _):
        if not self.to:
            return "503 5.5.2 Need rcpt command"
        self.say("354 Start mail input")
        content = b"".join(iter(lambda: self.lines.readline() or b".\r\n", b".\r\n")).decode()
        note(host=self.host, to=self.to, content=content, helo=self.helo, certificate=self.certificate, user=self.user)
        return "250 2.6.0 Queued mail for delivery"

    def rset(self, _):
        return "250 2.0.0 Resetting"


class Entra(http.server.BaseHTTPRequestHandler):
    """Stricter than the real service: a refresh token works once, and its second use revokes the grant."""

    def do_POST(self):
        form = dict(urllib.parse.parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        with LOCK:
            status, answer = self.grant(form)
        note(grant=form["grant_type"], status=status)
        body = json.dumps(answer).encode()
        self.wfile.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))

    def grant(self, form):
        answer = {"token_type": "Bearer", "access_token": f"access-{len(ACCESS)}-" + "x" * 1500, "expires_in": 3599}
        if form.get("client_secret") != "application secret":
            return 401, {"error": "invalid_client", "error_description": "AADSTS7000215: Invalid client secret.\r\nTrace ID: 1"}
        if form["grant_type"] == "client_credentials":
            if form.get("scope") != "https://outlook.office365.com/.default":
                return 400, {"error": "invalid_scope"}
        elif REFRESH[-1:] == [form["refresh_token"]]:
            REFRESH.append(f"refresh-{len(REFRESH)}")
            answer.update(refresh_token=REFRESH[-1], expires_in="1")
        else:
            REFRESH.clear()
            return 400, {"error": "invalid_grant"}
        ACCESS.add(answer["access_token"])
        return 200, answer


socketserver.ThreadingTCPServer.allow_reuse_address = True
for address in [(TENANT, 25), (INTERNET, 25), (SUBMISSION, 587), (SUBMISSION, 465)]:
    threading.Thread(target=socketserver.ThreadingTCPServer(address, Smtp).serve_forever).start()
entra = socketserver.ThreadingTCPServer((ENTRA, 443), Entra)
entra.socket = TLS.wrap_socket(entra.socket, server_side=True)
entra.serve_forever()
