"""A mock of the Kubernetes API's PATCH of the Service n/leader, until standard input is closed.

    mock_api.py PORT      reads api.crt and api.key, and writes the selected pod to `selected`
"""

import json
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    def do_PATCH(self):
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        assert self.path.startswith("/api/v1/namespaces/n/services/leader?"), self.path
        assert self.headers["Content-Type"] == "application/merge-patch+json"
        is_allowed = self.headers["Authorization"] == "Bearer valid"
        if is_allowed:
            Path("new").write_text(patch["spec"]["selector"]["statefulset.kubernetes.io/pod-name"])
            Path("new").replace("selected")
        self.send_response(200 if is_allowed else 401)
        self.send_header("Content-Length", "0")
        self.end_headers()


server = HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("api.crt", "api.key")
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
sys.stdin.read()
