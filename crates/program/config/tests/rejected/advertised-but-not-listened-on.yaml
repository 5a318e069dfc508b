cluster: { name: shop, replicas: 3, ownership: derived }
listen: { data: "0.0.0.0:8080", admin: "127.0.0.1:8081", gossip: "[::]:7946", advertise: "2001:db8::7" }
gossip: { seeds: ["[2001:db8::8]:7946"] }
routes: [{ key: { host: true } }]
