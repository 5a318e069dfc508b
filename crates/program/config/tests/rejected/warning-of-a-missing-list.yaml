backends: { file: tests/rejected/no-such-list.yaml, failover: true }
routes: [{ key: { target: true } }]
