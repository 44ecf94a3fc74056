"""Serves MTA-STS policies: web.py ADDRESS DIR

DIR has NAME.pem, NAME.key and NAME.txt for each host. Without NAME.txt, the server answers 404.
"""

import http.server
import pathlib
import ssl
import sys

address, folder = sys.argv[1], pathlib.Path(sys.argv[2])


class Policies(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        file = folder / (self.headers["Host"].split(":")[0] + ".txt")
        known = self.path == "/.well-known/mta-sts.txt" and file.exists()
        self.send_response(200 if known else 404)
        self.send_header("Content-Type", "text/plain")
        self.end_headers()
        if known:
            self.wfile.write(file.read_bytes())


def context(file):
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    made.load_cert_chain(file, file.with_suffix(".key"))
    return made


contexts = {file.stem: context(file) for file in folder.glob("*.pem") if file.with_suffix(".key").exists()}


def choose(socket, name, _):
    if name in contexts:
        socket.context = contexts[name]


first = next(iter(contexts.values()))
first.sni_callback = choose
server = http.server.ThreadingHTTPServer((address, 443), Policies)
server.socket = first.wrap_socket(server.socket, server_side=True)
server.serve_forever()
