"""Sends calls, with failover between schedulers."""

import contextlib
import json
import shlex
import subprocess
import time
import uuid

import grpc
from google.protobuf.duration_pb2 import Duration

from . import connection, namespaces, v1
from .errors import Error

RETRY_DELAY_SECONDS = 0.25
STDIN_CHUNK_BYTES = 64 << 10

_FILES = [module.DESCRIPTOR for name, module in vars(v1).items() if name.endswith("_pb2")]
_METHODS = {m.name: m for file in _FILES for service in file.services_by_name.values() for m in service.methods}


def connect(context=None, *, servers=None, cert_dir=None, socket=None, token=None, namespace=None, retry_seconds=30):
    """Returns a client. Without arguments, it uses the cluster that `clusterctl` would use.

    Args:
        context: The name of a context of `clusterctl`.
        servers: The schedulers' addresses, each as `HOST:PORT`.
        cert_dir: A directory with `ca.pem`, `cert.pem` and `key.pem`.
        socket: The path of a scheduler's Unix socket.
        token: A bearer token. `cert_dir` then needs only `ca.pem`.
        namespace: The namespace that names are relative to, that lists are restricted to, and that manifests are
            applied in. Without it, names are full names, and lists cover all namespaces.
        retry_seconds: How long to retry while no scheduler can serve a call.
    """
    return Client(connection.find(context, servers, cert_dir, socket, token), retry_seconds, namespace)


class Client:
    """A client for one cluster. A `kind` is singular or plural, such as `task`. All methods raise `dray.Error`."""

    def __init__(self, schedulers, retry_seconds, namespace=None):
        self._schedulers, self._retry_seconds, self._namespace = schedulers, retry_seconds, namespace
        self._channels, self._current = {}, 0

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        while self._channels:
            self._channels.popitem()[1].close()

    def call(self, method, /, **fields):
        """Makes any call that returns one message, as in `call("ScaleWorkload", name="web", replicas=3)`.

        A write gets a request ID, so that it is applied only once even if it is retried.
        """
        request = self._request(method, fields)
        return self._retry(lambda: self._stub(method)(request))

    def apply(self, manifests, **fields):
        """Applies manifests as one change, and returns a result for each. Doesn't wait for tasks.

        `manifests` is YAML or JSON text, a dictionary, or a list of dictionaries.
        """
        if isinstance(manifests, dict):
            manifests = [manifests]
        if not isinstance(manifests, (str, bytes)):
            manifests = "\n---\n".join(json.dumps(manifest, ensure_ascii=False) for manifest in manifests)
        return self._apply("Apply", {"manifests": manifests, **fields})

    def apply_compose(self, text, **fields):
        """Deploys a Compose file, and returns a result for each object. Waits only for `depends_on`.

        The file sees only the given `environment` and `attachments`.
        """
        fields = {"files": [{"text": text}], "project": self._namespace or "", **fields}
        return self._apply("ApplyCompose", fields)

    def enable_ingress(self, **fields):
        """Starts the ingress or changes its settings, and returns its workload. Doesn't wait."""
        return self._apply("EnableIngress", fields)[-1].workload

    def _apply(self, method, fields):
        request = self._request(method, fields)
        responses = self._retry(lambda: list(self._stub(method)(request)))
        results = [response.result for response in responses if response.HasField("result")]
        return [getattr(result, result.WhichOneof("result")) for result in results]

    def get(self, kind, name):
        return self.call(f"Get{_kind(kind)}", name=name)

    def delete(self, kind, name, **fields):
        return self.call(f"Delete{_kind(kind)}", name=name, **fields)

    def list(self, kind, **fields):
        """Yields the objects of all pages, as in `list("task", filter="node=node-1")`."""
        while True:
            page = self.call(f"List{_plural(kind)}", **fields)
            yield from page.items
            if not page.next_page_token:
                return
            fields["page_token"] = page.next_page_token

    def wait(self, kind, name, condition="", timeout=600, **fields):
        """Waits for a condition, by default `Ready` or a migration's `Succeeded`, and returns the object.

        The error's reason is `CONDITION_FAILED` if waiting is futile, and `WAIT_TIMEOUT` after `timeout` seconds.
        """
        method, deadline = f"Wait{_kind(kind)}", time.monotonic() + timeout
        request = self._request(method, {"name": name, "condition": condition, **fields})

        def attempt():
            left_ms = max(1, int((deadline - time.monotonic()) * 1000))
            request.timeout.CopyFrom(Duration(seconds=left_ms // 1000, nanos=left_ms % 1000 * 1_000_000))
            return self._stub(method)(request)

        return self._retry(attempt)

    def watch(self, kind, **fields):
        """Yields a `PUT` for each object, then `SYNCED`, and then every change. Resumes if the stream breaks.

        If it can't resume, it yields all objects again, a `DELETED` for each one that is gone, and `SYNCED`.
        """
        method = f"Watch{_plural(kind)}"
        request, known, unconfirmed = self._request(method, fields), set(), set()

        def attempt():
            if not request.after_index:
                unconfirmed.update(known)
            return self._stub(method)(request)

        while True:
            try:
                for event in self._resume(attempt):
                    if event.type == v1.WATCH_EVENT_TYPE_SYNCED:
                        for name in sorted(unconfirmed):
                            yield type(event)(type=v1.WATCH_EVENT_TYPE_DELETED, object={"metadata": {"name": name}})
                        known -= unconfirmed
                        unconfirmed.clear()
                    else:
                        name = event.object.metadata.name
                        unconfirmed.discard(name)
                        (known.add if event.type == v1.WATCH_EVENT_TYPE_PUT else known.discard)(name)
                    request.after_index = max(request.after_index, event.index)
                    yield event
                time.sleep(RETRY_DELAY_SECONDS)
            except Error as error:
                # A caller that has passed `after_index` knows objects that this watch hasn't seen.
                if error.reason != "COMPACTED" or fields.get("after_index"):
                    raise
                request.after_index = 0

    def logs(self, task, **fields):
        """Yields the `LogLine`s of a container. With `follow=True`, continues until the task has ended."""
        request = self._request("Logs", {"task": task, **fields})
        for response in self._resume(lambda: self._stub("Logs")(request)):
            if response.HasField("cursor"):
                request.after.CopyFrom(response.cursor)
                request.ClearField("tail_lines")
            yield from response.lines

    def exec(self, task, command, input=None, **fields):
        """Runs a command in a container, and returns a `subprocess.CompletedProcess` with its output as bytes.

        `command` is a list of arguments, or a string that is split as a shell would split it. No shell runs it.
        The call is not retried, because the command may have run.
        """
        if isinstance(command, str):
            command = shlex.split(command)
        # This selects a scheduler that responds.
        self.get("task", task)
        start = v1.ExecStart(task=task, command=command, stdin=input is not None, **fields)
        namespaces.restrict(start, "ContainerService", self._namespace)
        stdout, stderr = bytearray(), bytearray()
        try:
            for response in self._stub("Exec")(_exec_requests(start, input)):
                stdout += response.stdout
                stderr += response.stderr
                if response.HasField("exit_code"):
                    return subprocess.CompletedProcess(command, response.exit_code, bytes(stdout), bytes(stderr))
        except grpc.RpcError as failure:
            raise Error.of(failure) from None
        raise Error(grpc.StatusCode.UNAVAILABLE, f"the connection to {task} ended before the command exited")

    def migrate(self, task, target="", timeout=600, **fields):
        """Live-migrates a task, waits until that has succeeded, and returns the migration."""
        migration = self.call("CreateMigration", task=task, target=target, **fields)
        if fields.get("validate_only"):
            return migration
        return self.wait("migration", migration.metadata.name, timeout=timeout)

    def drain(self, node, timeout=600):
        """Cordons a node, waits until its tasks have migrated away, and returns the node."""
        self.call("DrainNode", name=node)
        return self.wait("node", node, "Drained", timeout)

    def uncordon(self, node):
        return self.call("UncordonNode", name=node)

    def _request(self, method, fields):
        request = _new_request(method, fields)
        namespaces.restrict(request, _METHODS[method].containing_service.name, self._namespace)
        return request

    def _stub(self, method):
        current = self._current
        if current not in self._channels:
            self._channels[current] = self._schedulers[current]()
        stub = getattr(v1, _METHODS[method].containing_service.name + "Stub")
        return getattr(stub(self._channels[current]), method)

    def _retry(self, attempt):
        retries = self._retries()
        while True:
            with retries:
                return attempt()

    def _resume(self, attempt):
        """Yields a stream's messages, and opens it again if it breaks."""
        retries = self._retries()
        while True:
            with retries:
                stream = attempt()
                try:
                    for message in stream:
                        retries.reset()
                        yield message
                    return
                finally:
                    stream.cancel()

    def _retries(self):
        return _Retries(self._retry_seconds, self._fail_over)

    def _fail_over(self):
        self._current = (self._current + 1) % len(self._schedulers)
        if self._current == 0:
            time.sleep(RETRY_DELAY_SECONDS)


class _Retries(contextlib.AbstractContextManager):
    """Suppresses `UNAVAILABLE` errors for some seconds after the first one, and converts all others."""

    def __init__(self, seconds, fail_over):
        self._seconds, self._fail_over = seconds, fail_over
        self.reset()

    def reset(self):
        self._deadline = self._last = None

    def __enter__(self):
        self._started = time.monotonic()

    def __exit__(self, _, failure, __):
        error = Error.of(failure) if isinstance(failure, grpc.RpcError) else failure
        if not isinstance(error, Error):
            return False
        if error.code != grpc.StatusCode.UNAVAILABLE:
            raise error from None
        now = time.monotonic()
        # A wait or a watch that lasted this long was being served, so this is a new outage.
        if self._deadline is None or now - self._started > max(self._seconds, 60):
            self._deadline = now + self._seconds
        # A scheduler's response says more than a failure to connect to another one.
        self._last = error if error.reason or not (self._last and self._last.reason) else self._last
        if now >= self._deadline:
            raise self._last from None
        self._fail_over()
        return True


def _new_request(method, fields):
    if method not in _METHODS:
        raise ValueError(f"the API has no call {method}")
    request = getattr(v1, _METHODS[method].input_type.name)(**fields)
    if "request_id" in request.DESCRIPTOR.fields_by_name and not request.request_id:
        request.request_id = str(uuid.uuid4())
    return request


def _exec_requests(start, stdin):
    yield v1.ExecRequest(start=start)
    if stdin is not None:
        for offset in range(0, len(stdin), STDIN_CHUNK_BYTES):
            yield v1.ExecRequest(stdin=stdin[offset : offset + STDIN_CHUNK_BYTES])
        yield v1.ExecRequest(stdin_closed=True)


def _kind(name):
    """Spells a kind as the calls do: `BackupSchedule` for `backupschedule` or `backup_schedules`."""
    wanted = name.replace("_", "").lower()
    for kind in (method[3:] for method in _METHODS if method.startswith("Get")):
        if wanted in (kind.lower(), _with_plural_ending(kind).lower()):
            return kind
    return name


def _plural(kind):
    return _with_plural_ending(_kind(kind))


def _with_plural_ending(kind):
    if kind.endswith("y"):
        return kind[:-1] + "ies"
    return kind + ("es" if kind.endswith("s") else "s")
