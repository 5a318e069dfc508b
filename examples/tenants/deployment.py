"""The processes of the example: a store for the table, a backend for each pool, and a proxy."""

from pathlib import Path

from common import ANY_PORT, Example, send
from copy_tenant import call

HERE = Path(__file__).resolve().parent
ROWS = (HERE / "tenants.csv").read_text()


class Deployment:
    def __init__(self, example: Example) -> None:
        """Starts the backends and the store, and creates the tenants."""
        self.example = example
        self.backends = {pool: example.start_backend(pool, HERE / "service.py") for pool in ("north", "south")}
        for row in ROWS.splitlines()[1:]:
            tenant, pool = row.split(",")
            call(self.backends[pool], tenant, "load", version=0, values={})
        store = example.start_ringway("store", "demo", "--nodes", "1", "--listen", ANY_PORT, "--admin-listen", ANY_PORT)
        self.table = f"{store['proxy']}/kv/tenants"
        example.wait_until("the table is stored", lambda: send("PUT", self.table, body=ROWS)[0] < 300)
        self.copy_command = [str(HERE / "copy_tenant.py"), *map("=".join, self.backends.items())]

    def start_proxy(self, file: Path, north: str) -> None:
        proxy = self.example.start_proxy(file, NORTH=north, SOUTH=self.backends["south"], TABLE=self.table)
        self.url: str = proxy["url"]
        self.admin: str = proxy["admin"]
        self.example.wait_until("the proxy has the table", lambda: send("GET", f"{self.admin}/readyz")[0] == 200)

    def move_command(self, tenant: str, pool: str) -> list[str]:
        # The limit is generous, so that a busy machine does not make the example fail.
        options = ["--to", pool, "--hold-max", "50s", "--admin", self.admin]
        return [self.example.ringway, "move", "tenants", tenant, *options, "--", *self.copy_command]


def read(address: str, tenant: str, key: str) -> tuple[int, str]:
    return send("GET", f"{address}/data/{key}", {"X-Tenant": tenant})


def write(address: str, tenant: str, key: str, value: str) -> int:
    return send("PUT", f"{address}/data/{key}", {"X-Tenant": tenant}, value)[0]
