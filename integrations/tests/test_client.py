"""The client against a real cluster, which other tests may be using too."""

import asyncio
import contextlib
import http.server
import logging
import os
import threading
import traceback
import unittest
from concurrent.futures import ThreadPoolExecutor

import httpx

from cairn_client import CairnError, Client, connect, pages, streams, unwrap, volumes
from cairn_client.generated.api.volumes import create_volume, list_volumes
from cairn_client.generated.models import NewVolume, NewVolumeTags
from support import ADMIN, DEAD_URL, URL, api, new_token

MIB = 1 << 20


@contextlib.contextmanager
def lossy_proxy():
    """A proxy that passes each POST on to the API, and answers with an error page of its own."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            statuses.append(httpx.post(URL + self.path, headers=self.headers.items(), content=body, trust_env=False))
            self.send_error(502)

    statuses = []
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", statuses
        finally:
            server.shutdown()


class ClientTest(unittest.TestCase):
    def setUp(self):
        self.key = f"python-{os.urandom(4).hex()}"
        self.addCleanup(lambda: [volumes.remove(ADMIN, name) for name in self.listed()])

    def new(self, suffix, **fields):
        return NewVolume(name=f"{self.key} {suffix}", tags=NewVolumeTags.from_dict({self.key: "x"}), **fields)

    def listed(self):
        found = pages(lambda cursor: list_volumes.sync(client=ADMIN, tag=[self.key], limit=2, cursor=cursor))
        return [volume.name for volume in found]

    def failure(self, code, work):
        with self.assertRaises(CairnError) as caught:
            work()
        self.assertEqual(caught.exception.code, code)
        return "".join(traceback.format_exception(caught.exception))

    def test_volumes_are_created_cloned_and_listed_in_pages(self):
        origin = volumes.create(ADMIN, self.new("a?b#c%2F", size=MIB)).name
        volumes.snapshot(ADMIN, origin, "monday")
        volumes.grow(ADMIN, origin, 2 * MIB)
        self.assertEqual(volumes.clone(ADMIN, origin, self.new("b")).size, 2 * MIB)
        self.assertEqual(volumes.create(ADMIN, self.new("c", snapshot=f"{origin}@monday")).size, MIB)
        self.assertEqual(volumes.snapshot_names(ADMIN, origin), ["monday"])
        self.assertEqual(self.listed(), [origin, f"{self.key} b", f"{self.key} c"])
        volumes.remove(ADMIN, origin)
        volumes.remove(ADMIN, origin)
        self.failure("not_found", lambda: volumes.clone(ADMIN, origin, self.new("d")))
        self.assertEqual(len(self.listed()), 2)

    def test_concurrent_requests_create_one_volume_and_another_size_is_refused(self):
        with ThreadPoolExecutor(4) as pool:
            ids = set(pool.map(lambda _: volumes.create(ADMIN, self.new("a", size=MIB)).id, range(4)))
        self.assertEqual(len(ids), 1)
        self.failure("exists", lambda: volumes.create(ADMIN, self.new("a", size=2 * MIB)))

    def test_a_request_whose_answer_is_lost_is_repeated_elsewhere_and_runs_once(self):
        with lossy_proxy() as (proxy, responses):
            client = connect([DEAD_URL, proxy, URL], new_token()[1])
            created = unwrap(create_volume.sync(client=client, body=self.new("a", size=MIB)))
        self.assertEqual([response.json()["id"] for response in responses], [created.id])

    def test_the_asyncio_functions_work_with_a_plain_client_and_say_so(self):
        name = volumes.create(ADMIN, self.new("a", size=MIB)).name
        plain = Client(base_url=URL, token=new_token()[1], httpx_args={"trust_env": False})
        page = unwrap(asyncio.run(list_volumes.asyncio(client=plain, tag=[self.key])))
        self.assertEqual([volume.name for volume in page.items], [name])
        self.assertIn("Client", self.failure("invalid", lambda: asyncio.run(list_volumes.asyncio(client=ADMIN))))

    def test_the_stream_of_metrics_yields_figures(self):
        with contextlib.closing(streams.metrics(ADMIN)) as figures:
            first, second = next(figures), next(figures)
        self.assertEqual(first.scope, "cluster")
        self.assertLessEqual(first.time, second.time)
        self.failure("not_found", lambda: next(streams.metrics(ADMIN, "volume", self.key)))

    def test_errors_name_their_cause_and_never_the_token(self):
        token_id, token = new_token()
        client, dead = connect(URL, token), connect(DEAD_URL, token, retries=1)
        with self.assertLogs(level=logging.DEBUG) as logs:
            said = self.failure("not_found", lambda: volumes.get(client, self.key))
            api("DELETE", f"/tokens/{token_id}")
            said += self.failure("unauthenticated", lambda: volumes.get(client, self.key))
            said += self.failure("unreachable", lambda: volumes.get(dead, self.key))
        said += self.failure("invalid", lambda: connect(URL, token + "\n"))
        said += self.failure("invalid", lambda: connect(f"http://user:{token}@127.0.0.1", token))
        said += self.failure("invalid", lambda: connect("https://127.0.0.1", token, ca_file="/nonexistent"))
        self.assertIn(DEAD_URL, said)
        self.assertNotIn(token, said + repr(client) + "".join(logs.output))


if __name__ == "__main__":
    unittest.main(warnings="ignore")
