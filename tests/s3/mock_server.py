"""moto's S3 server with the bucket `logs`, for machines without MinIO.

Prints its address. Then, for each directory name on standard input, prints the number of objects
in that directory. It keeps objects in memory, and does not check signatures.
"""

import io
import sys
import threading
from collections.abc import Iterable
from wsgiref.types import StartResponse, WSGIEnvironment

import boto3
from moto.server import create_backend_app
from werkzeug.serving import make_server

moto = create_backend_app("s3")
lock = threading.Lock()


def serve(request: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    """Serves one request at a time, because moto's conditional writes are not atomic."""
    # Read the body first, so that a frozen client does not block the others.
    length = int(request.get("CONTENT_LENGTH") or 0)
    request["wsgi.input"] = io.BytesIO(request["wsgi.input"].read(length))
    with lock:
        return list(moto(request, start_response))


server = make_server("127.0.0.1", 0, serve, threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
address = f"127.0.0.1:{server.server_port}"
client = boto3.client(
    "s3",
    endpoint_url=f"http://{address}",
    region_name="us-east-1",
    aws_access_key_id="untorn",
    aws_secret_access_key="unused",
)
client.create_bucket(Bucket="logs")
print(address, flush=True)
for line in sys.stdin:
    print(client.list_objects_v2(Bucket="logs", Prefix=f"{line.strip()}/")["KeyCount"], flush=True)
