//! Tests against a real ZooKeeper, with its own command line as the client that registers servers.

use std::io::Write;
use std::process::{Child, ChildStdin, Command, Stdio};

use ringway_backends::{ClientTls, Source, ZooKeeperOptions};
use tempfile::TempDir;

use crate::etcd::make_certificates;
use crate::support::{Reports, Server, free_port, resolver};

/// ZooKeeper, a part of netty that its package does not name, and a logger, where Debian's packages have them.
const CLASSES: &str =
    "/usr/share/java/zookeeper.jar:/usr/share/java/netty-codec.jar:/usr/share/java/slf4j-nop.jar";

/// A ZooKeeper server.
struct ZooKeeper {
    dir: TempDir,
    port: u16,
    /// The port with TLS, which requires a client certificate.
    tls_port: u16,
    server: Option<Server>,
}

impl ZooKeeper {
    /// Starts a server. `more` are further lines of its configuration.
    async fn start(more: &str) -> Self {
        let dir = TempDir::new().unwrap();
        make_certificates(dir.path());
        // ZooKeeper wants the key and the certificates in one file.
        let file = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        std::fs::write(dir.path().join("both.pem"), file("own.key") + &file("own.pem")).unwrap();
        let mut zookeeper = Self { dir, port: free_port(), tls_port: free_port(), server: None };
        let (path, port, tls_port) = (zookeeper.dir.path().display(), zookeeper.port, zookeeper.tls_port);
        let text = format!(
            "dataDir={path}/data\nclientPort={port}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n\
             secureClientPort={tls_port}\nsecureClientPortAddress=127.0.0.1\n\
             serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory\n\
             ssl.keyStore.location={path}/both.pem\nssl.trustStore.location={path}/ca.pem\n{more}"
        );
        std::fs::create_dir(zookeeper.dir.path().join("data")).unwrap();
        std::fs::write(zookeeper.dir.path().join("data/myid"), "1").unwrap();
        std::fs::write(zookeeper.dir.path().join("zoo.cfg"), text).unwrap();
        zookeeper.start_again().await;
        zookeeper
    }

    async fn start_again(&mut self) {
        let config = self.dir.path().join("zoo.cfg").display().to_string();
        let main = "org.apache.zookeeper.server.quorum.QuorumPeerMain";
        let arguments = ["-cp", CLASSES, main, &config].map(str::to_owned);
        self.server = Some(Server::start("java", self.port, &arguments).await);
    }

    fn options(&self, path: &str) -> ZooKeeperOptions {
        ZooKeeperOptions {
            ensemble: format!("127.0.0.1:{}", self.port).parse().unwrap(),
            tls: None,
            path: path.to_owned(),
            login: None,
            // These nodes contain no host name, so the resolver is not used.
            resolver: resolver(9),
        }
    }

    fn follow(&self, path: &str) -> Reports {
        follow(self.options(path))
    }
}

fn follow(options: ZooKeeperOptions) -> Reports {
    Reports::of(|to| Source::ZooKeeper(options).run(to))
}

/// ZooKeeper's command line (`zkCli.sh`) with a session of its own. Dropping this value kills it, and its session ends
/// after 4 s.
struct Shell {
    process: Child,
    commands: ChildStdin,
}

impl Shell {
    fn start(zookeeper: &ZooKeeper) -> Self {
        let server = format!("127.0.0.1:{}", zookeeper.port);
        let main = "org.apache.zookeeper.ZooKeeperMain";
        let mut command = Command::new("java");
        command.args(["-cp", CLASSES, main, "-waitforconnection", "-timeout", "4000", "-server", &server]);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut process = command.spawn().expect("java starts");
        let commands = process.stdin.take().expect("a pipe");
        Self { process, commands }
    }

    fn run(&mut self, commands: &str) {
        self.commands.write_all(commands.as_bytes()).expect("the command line runs");
        self.commands.write_all(b"\n").expect("the command line runs");
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[tokio::test]
#[ignore = "needs ZooKeeper"]
async fn backends_follow_zookeeper_nodes_that_are_created_changed_or_deleted() {
    let mut server = ZooKeeper::start("").await;
    let mut reports = server.follow("/services/web");
    reports.failure("no node `/services/web`").await;
    let mut shell = Shell::start(&server);
    shell.run("create /services\ncreate /services/web");
    reports.failure("has no children").await;
    shell.run("create /services/web/web-1 127.0.0.1:80");
    reports.list("web-1 127.0.0.1:80").await;
    // The server registers itself again under its old name, with another address.
    shell.run("set /services/web/web-1 127.0.0.9:80");
    reports.list("web-1 127.0.0.9:80").await;
    let mut other = Shell::start(&server);
    other.run("create -e /services/web/web-2 127.0.0.2:80");
    reports.list("web-1 127.0.0.9:80, web-2 127.0.0.2:80").await;
    drop(other);
    reports.list("web-1 127.0.0.9:80").await;
    server.server = None;
    reports.failure("127.0.0.1").await;
    server.start_again().await;
    reports.list("web-1 127.0.0.9:80").await;
    shell.run("delete /services/web/web-1");
    reports.failure("has no children").await;

    shell.run("create /services/web/web-3 127.0.0.3:80");
    let with_root = format!("127.0.0.1:{}/services", server.port).parse().unwrap();
    let rooted = ZooKeeperOptions { ensemble: with_root, ..server.options("/web") };
    follow(rooted).list("web-3 127.0.0.3:80").await;
}

#[tokio::test]
#[ignore = "needs ZooKeeper"]
async fn zookeeper_node_with_an_acl_needs_the_right_login() {
    let server = ZooKeeper::start("").await;
    let mut shell = Shell::start(&server);
    shell.run("create /web\ncreate /web/web-1 127.0.0.1:80");
    server.follow("/web").list("web-1 127.0.0.1:80").await;

    let file = |name: &str| server.dir.path().join(name);
    let identity = Some((file("own.pem"), file("own.key")));
    let tls = Some(ClientTls { ca: Some(file("ca.pem")), identity, name: None });
    let ensemble = format!("127.0.0.1:{}", server.tls_port).parse().unwrap();
    follow(ZooKeeperOptions { ensemble, tls: tls.clone(), ..server.options("/web") })
        .list("web-1 127.0.0.1:80")
        .await;
    let ensemble = format!("127.0.0.1:{}", server.tls_port).parse().unwrap();
    follow(ZooKeeperOptions { ensemble, ..server.options("/web") }).failure("`tls`").await;

    shell.run("addauth digest ringway:secret\nsetAcl /web/web-1 auth:ringway:cdrwa");
    shell.run("create /done");
    // The node appears only after the ACL is set.
    server.follow("/done").failure("has no children").await;
    server.follow("/web").failure("set `user` and `password`").await;
    let login = |password: &str| Some(("ringway".to_owned(), password.to_owned()));
    let wrong = ZooKeeperOptions { login: login("wrong"), ..server.options("/web") };
    follow(wrong).failure("the ACL of the node `/web/web-1`").await;
    let right = ZooKeeperOptions { login: login("secret"), ..server.options("/web") };
    assert!(!format!("{right:?}").contains("secret"));
    follow(right).list("web-1 127.0.0.1:80").await;
    shell.run("create /web/web-2 127.0.0.2:80");
    server.follow("/web").list("web-2 127.0.0.2:80").await;
}

#[tokio::test]
#[ignore = "needs ZooKeeper"]
async fn zookeeper_server_without_a_quorum_is_reported() {
    let lonely = |id: u8| format!("server.{id}=127.0.0.1:{}:{}\n", free_port(), free_port());
    let more = format!("initLimit=5\nsyncLimit=2\n{}{}{}", lonely(1), lonely(2), lonely(3));
    let server = ZooKeeper::start(&more).await;
    server.follow("/web").failure("no quorum").await;
}
