"""Serves the repositories in the working directory with `git http-backend`, over TLS.

Needs the files `tls.crt` and `tls.key`, and accepts only the login `member:password`.
"""

import base64
import os
import ssl
import subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

LOGIN = "Basic " + base64.b64encode(b"member:password").decode()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers.get("Authorization") != LOGIN:
            self.send_response(401)
            self.send_header("WWW-Authenticate", 'Basic realm="git"')
            self.end_headers()
            return

        path, _, query = self.path.partition("?")
        variables = {
            "GIT_PROJECT_ROOT": str(Path.cwd()),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "REMOTE_USER": "member",
            "REQUEST_METHOD": self.command,
        }
        command = ["git", "http-backend"]
        output = subprocess.check_output(command, input=body, env=os.environ | variables)
        self.send_response(200)
        self.send_header("Content-Length", str(len(output.partition(b"\r\n\r\n")[2])))
        self.flush_headers()
        self.wfile.write(output)

    def do_POST(self):
        self.do_GET()


class Server(ThreadingHTTPServer):
    def server_bind(self):
        # The base class would look up the host name.
        self.socket.bind(self.server_address)


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("tls.crt", "tls.key")
server = Server(("10.0.0.100", 443), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
