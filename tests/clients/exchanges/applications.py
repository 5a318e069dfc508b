"""The backends of `compare.py` for uvicorn and gunicorn. They store only complete bodies."""

from pathlib import Path

import fastapi
import fastapi.responses
import flask

asgi = fastapi.FastAPI()
wsgi = flask.Flask(__name__)


def store(path: str, body: bytes) -> None:
    Path(f"{path}.part").write_bytes(body)
    Path(f"{path}.part").rename(path)


@asgi.api_route("/uvicorn/{action}/{name}", methods=["GET", "PUT", "POST"])
async def serve_asgi(action: str, name: str, request: fastapi.Request) -> fastapi.Response:
    if action == "files":
        return fastapi.responses.FileResponse(f"files/{name}")
    if action == "store":
        store(f"uvicorn/store/{name}", await request.body())
        return fastapi.Response(status_code=201)
    if action == "refuse":
        return fastapi.Response("no", 401)
    raise RuntimeError("a bug in the application")


@wsgi.route("/gunicorn/<action>/<name>", methods=["GET", "PUT", "POST"])
def serve_wsgi(action: str, name: str) -> flask.Response:
    if action == "files":
        return flask.send_file(Path(f"files/{name}").resolve())
    if action == "store":
        # gunicorn takes an orderly close for the end of the body, and this application does not check the length.
        store(f"gunicorn/store/{name}", flask.request.environ["wsgi.input"].read())
        return flask.Response(status=201)
    if action == "refuse":
        return flask.Response("no", 401)
    raise RuntimeError("a bug in the application")
