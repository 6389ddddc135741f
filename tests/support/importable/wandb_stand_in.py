"""As much of the service of Weights & Biases as its library needs, on this machine's loopback interface."""

import gzip
import json
import os
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

HISTORY, SUMMARY = "wandb-history.jsonl", "wandb-summary.json"


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        sent = json.loads(gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body)
        if self.server.is_down:
            self.send_error(503)
        elif self.path.endswith("/file_stream"):
            run = self.server.runs[self.path.split("/")[-2]]
            for name, part in sent.pop("files", {}).items():
                run.setdefault(name, [])[part["offset"] :] = map(json.loads, part["content"])
            run |= sent
            self.answer({})
        else:
            self.answer({"data": self.query(sent.get("query", ""), sent.get("variables") or {})})

    def query(self, text, given):
        project = {"name": "p", "entity": {"name": "e"}}
        if "upsertBucket" in text:
            run = self.server.runs.setdefault(given["name"], {"project": given["project"]})
            run |= {key: value for key, value in given.items() if value is not None and key != "project"}
            return {"upsertBucket": {"bucket": {"id": given["name"], "name": given["name"], "project": project}}}
        if "createRunFiles" in text:
            files = [{"name": name, "uploadUrl": f"http://{self.headers['Host']}/file"} for name in given["files"]]
            return {"createRunFiles": {"runID": "r", "uploadHeaders": [], "files": files}}
        if "RunResumeStatus" in text and (run := self.server.runs.get(given["name"])):
            rows = run.get(HISTORY, [])
            bucket = {
                "id": run["name"], "name": run["name"], "config": run.get("config", "{}"), "tags": run.get("tags", []),
                "summaryMetrics": json.dumps(run.get(SUMMARY, [{}])[-1]), "historyLineCount": len(rows),
                "historyTail": json.dumps([json.dumps(row) for row in rows[-1:]]), "eventsTail": "[]",
                "logLineCount": 0, "eventsLineCount": 0, "wandbConfig": '{"t": 1}',
            }  # fmt: skip
            return {"model": {**project, "id": "p", "bucket": bucket}}
        return {"viewer": {"id": "u", "entity": "e", "username": "e"}} if "viewer" in text else {}

    def do_PUT(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.answer({})

    def answer(self, values):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(values).encode())

    def log_message(self, *_):
        pass


@contextmanager
def serving(home):
    """Yield a server. `runs` has all that was sent of each run, by its id; `env` points the library at it alone."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.runs, server.is_down, address = {}, False, f"http://127.0.0.1:{server.server_port}"
        server.env = dict.fromkeys(
            ("WANDB_BASE_URL", "HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"), address
        )
        server.env |= dict.fromkeys(("WANDB_X_DISABLE_STATS", "WANDB_X_DISABLE_MACHINE_INFO"), "true")
        server.env |= {"HOME": str(home), "WANDB_API_KEY": "0" * 40, "WANDB_ERROR_REPORTING": "false"}
        server.env |= {"WANDB_MODE": "online", "WANDB_X_SERVICE_WAIT": "300"}
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def synced(folder, home):
    """Run `wandb sync` on the offline runs in a folder. Return all that was sent of each run, by its name."""
    with serving(home) as server:
        env = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ} | server.env
        line = [sys.executable, "-P", "-m", "wandb", "sync", *folder.glob("offline-run-*")]
        done = subprocess.run(line, env=env, cwd=home, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    assert "ERROR" not in done.stderr
    return {run["displayName"]: run for run in server.runs.values()}
