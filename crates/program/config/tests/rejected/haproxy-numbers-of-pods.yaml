cluster: { placement: haproxy }
backends: { dns: { srv: _http._tcp.cache.prod.svc.cluster.local. }, failover: true }
routes: [{ key: { host: true } }]
