//! Real servers, each with a directory of its own.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ringway_stores::{S3Options, Store, StoreKind, StoreOptions};
use ringway_testkit::ports::free_port;
use ringway_testkit::process::{Process, succeed};
use ringway_testkit::wait::TIMEOUT;
use tempfile::TempDir;

const ACCESS_KEY: &str = "mover";
const SECRET_KEY: &str = "secret-of-a-test";
/// The smallest part that the S3 API allows.
const PART_BYTES: u64 = 5 << 20;

pub(crate) struct Server {
    address: SocketAddr,
    kind: StoreKind,
    _process: Process,
    dir: TempDir,
}

pub(crate) fn options(
    address: SocketAddr,
    kind: StoreKind,
    directory: &Path,
    timeout: Duration,
) -> StoreOptions {
    StoreOptions { address, kind, authorization: None, timeout, directory: directory.to_owned() }
}

pub(crate) fn s3_kind(secret_key: &str) -> StoreKind {
    StoreKind::S3(S3Options {
        access_key: ACCESS_KEY.to_owned(),
        secret_key: secret_key.to_owned(),
        region: "us-east-1".to_owned(),
        part_bytes: PART_BYTES,
    })
}

fn program(variable: &str) -> String {
    std::env::var(variable).unwrap_or_else(|_| panic!("`cargo xtask long stores` sets {variable}"))
}

impl Server {
    pub(crate) fn nginx_webdav() -> Self {
        let module = std::env::split_paths(&std::env::var_os("PATH").unwrap())
            .map(|directory| directory.join("ngx_http_dav_ext_module.so"))
            .find(|path| path.exists())
            .expect("`cargo xtask test` installs nginx's module dav-ext");
        let top = format!("load_module {};", module.display());
        Self::nginx(&top, "dav_methods PUT DELETE MKCOL; dav_ext_methods PROPFIND;", |_| StoreKind::WebDav)
    }

    pub(crate) fn nginx_with_command() -> Self {
        let kind =
            |data: &Path| StoreKind::Command(format!("cd {} && find . -type f", data.display()).into());
        Self::nginx("", "dav_methods PUT DELETE; create_full_put_path on;", kind)
    }

    pub(crate) fn rclone_webdav() -> Self {
        Self::rclone(&["webdav"], StoreKind::WebDav)
    }

    pub(crate) fn rclone_s3() -> Self {
        Self::rclone(&["s3", "--auth-key", &format!("{ACCESS_KEY},{SECRET_KEY}")], s3_kind(SECRET_KEY))
    }

    pub(crate) fn seaweedfs() -> Self {
        Self::start(|dir, address| {
            let identity = format!(
                r#"{{"identities":[{{"name":"mover","actions":["Admin"],
                "credentials":[{{"accessKey":"{ACCESS_KEY}","secretKey":"{SECRET_KEY}"}}]}}]}}"#
            );
            fs::write(dir.join("s3.json"), identity).unwrap();
            let mut command = Command::new(program("RINGWAY_WEED"));
            command.args([
                "server",
                "-ip=127.0.0.1",
                "-dir=data",
                "-s3",
                "-s3.config=s3.json",
                "-s3.port.iceberg=0",
            ]);
            command.args(["-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=64"]);
            command.arg(format!("-s3.port={}", address.port()));
            let ports = ["master.port", "volume.port", "filer.port"];
            let grpc_ports = ["master.port.grpc", "volume.port.grpc", "filer.port.grpc", "s3.port.grpc"];
            command.args(ports.iter().chain(&grpc_ports).map(|name| format!("-{name}={}", free_port())));
            (command, s3_kind(SECRET_KEY))
        })
    }

    pub(crate) fn store(&self) -> Store {
        Store::new(options(self.address, self.kind.clone(), self.dir.path(), TIMEOUT))
    }

    pub(crate) fn store_with_wrong_secret(&self) -> Store {
        Store::new(options(self.address, s3_kind("wrong"), self.dir.path(), TIMEOUT))
    }

    /// Sends a signed request that no store of ringway would send.
    pub(crate) fn put_with_curl(&self, target: &str, body: &str) {
        let mut curl = Command::new("curl");
        curl.args([
            "--fail",
            "--request",
            "PUT",
            "--data-binary",
            body,
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
        ]);
        curl.args([
            "--header",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
            "--header",
            "content-type: text/xml",
        ]);
        curl.args([
            "--user",
            &format!("{ACCESS_KEY}:{SECRET_KEY}"),
            &format!("http://{}{target}", self.address),
        ]);
        succeed(curl);
    }

    fn nginx(top: &str, directives: &str, kind: impl FnOnce(&Path) -> StoreKind) -> Self {
        Self::start(|dir, address| {
            let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
            let temporary: String = kinds.map(|kind| format!("{kind}_temp_path {kind};")).concat();
            // The superuser's nginx would give its directories to another user, and the others ignore `user`.
            let text = format!(
                "{top} daemon off; master_process off; user root; pid pid; events {{}}
                http {{ access_log off; {temporary}
                server {{ listen {address}; root data; client_max_body_size 0; {directives} }} }}"
            );
            fs::write(dir.join("nginx.conf"), text).unwrap();
            let mut command = Command::new("nginx");
            command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir);
            (command, kind(&dir.join("data")))
        })
    }

    fn rclone(protocol: &[&str], kind: StoreKind) -> Self {
        Self::start(|_, address| {
            let mut command = Command::new(program("RINGWAY_RCLONE"));
            command.arg("serve").args(protocol).args([
                "data",
                "--config",
                "",
                "--addr",
                &address.to_string(),
            ]);
            (command, kind)
        })
    }

    fn start(prepare: impl FnOnce(&Path, SocketAddr) -> (Command, StoreKind)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let (mut command, kind) = prepare(dir.path(), address);
        command.current_dir(dir.path());
        let mut process = Process::start(command, dir.path(), "server");
        process.wait_until("the server listens", |_| TcpStream::connect(address).ok());
        Self { address, kind, _process: process, dir }
    }
}
