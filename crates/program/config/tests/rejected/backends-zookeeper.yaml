backends: { zookeeper: { connect: "http://zk-1:2181", path: services/web, acl: digest } }
routes: [{ key: { host: true } }]
