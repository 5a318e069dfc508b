//! Certificates that are renewed, SPIFFE names of backends, and certificates of clients. `openssl` makes all of them.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod clients;
mod files;
mod renewal;
mod spiffe;
mod withdrawal;

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::plain::Proxy;
use crate::support::{Client, Process, finish, ringway, succeed};

const LISTEN: &str = "listen: { data: '127.0.0.1:0', admin: '127.0.0.1:0' }\n";
const TLS: &str = "tls: [{ certificate: server.pem, key: server.key }]\n";
const LOOPBACK: &str = "IP:127.0.0.1";
const NEW_KEY: &str = "openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";

/// A working directory with the authority `ca` and its certificate `server`.
struct Site(tempfile::TempDir);

impl Site {
    fn new() -> Self {
        let site = Self(tempfile::tempdir().unwrap());
        site.authority("ca");
        site.issue("ca", "server", LOOPBACK);
        site
    }

    fn dir(&self) -> &Path {
        self.0.path()
    }

    fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        fs::write(self.dir().join(file), content).unwrap();
    }

    fn shell(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.current_dir(self.dir()).env("RINGWAY", ringway().get_program()).args(["-ec", line]);
        command
    }

    fn run(&self, line: &str) -> String {
        succeed(self.shell(line))
    }

    /// The output of a command that may fail.
    fn output(&self, line: &str) -> String {
        String::from_utf8_lossy(&finish(self.shell(&format!("{line} 2>&1"))).stdout).into_owned()
    }

    /// Writes `NAME.pem`, and `NAME.cnf` for `openssl ca`.
    fn authority(&self, name: &str) {
        let settings = format!(
            "[ca]\ndefault_ca=own\n[own]\ncertificate={name}.pem\nprivate_key={name}.key\ndatabase={name}.db\n\
             crlnumber={name}.number\nnew_certs_dir=.\nrand_serial=yes\nunique_subject=no\ndefault_md=sha256\n\
             default_crl_days=1\ncopy_extensions=copy\npolicy=any\n[any]\ncommonName=supplied\n"
        );
        self.write(&format!("{name}.cnf"), settings);
        self.run(&format!(
            "touch {name}.db; echo 01 > {name}.number; {NEW_KEY} -x509 -subj /CN={name} -keyout {name}.key -out {name}.pem"
        ));
    }

    /// Writes `NAME.pem`, `NAME.key`, and both in `NAME.both`.
    fn issue(&self, authority: &str, name: &str, names: &str) {
        self.issue_for(authority, name, names, "30 days");
    }

    fn issue_for(&self, authority: &str, name: &str, names: &str, life: &str) {
        self.run(&format!(
            "at() {{ date -u -d \"$1\" +%y%m%d%H%M%SZ; }}
             {NEW_KEY} -subj /CN={name} -addext subjectAltName={names} -keyout {name}.key -out {name}.csr
             openssl ca -batch -config {authority}.cnf -in {name}.csr -out {name}.pem \
               -startdate $(at '-10 sec') -enddate $(at '{life}')
             cat {name}.pem {name}.key > {name}.both"
        ));
    }

    fn start(&self, role: &str, name: &str, text: &str) -> Process {
        let (file, mut command) = (format!("{name}.yaml"), ringway());
        self.write(&file, text);
        command.current_dir(self.dir());
        Process::start_as(command, self.dir(), name, &[role, &file])
    }

    fn proxy(&self, text: &str) -> Proxy {
        when_ready(self.start("proxy", "proxy", text))
    }

    /// The body and the status, which is 000 without a response.
    fn curl(&self, arguments: &str) -> String {
        self.output(&format!("curl -sS --max-time 60 --cacert ca.pem -w ' %{{http_code}}' {arguments}"))
    }
}

fn when_ready(mut process: Process) -> Proxy {
    let ready = process.ready();
    let [url, admin] = ["url", "admin"].map(|name| ready[name].as_str().unwrap().to_owned());
    Proxy { process, url, admin }
}

fn metrics(proxy: &Proxy) -> String {
    Client::new().get(&format!("{}/metrics", proxy.admin)).text()
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "expected `{part}` in: {text}");
}
