//! The proxies of the comparison, and how each of them is started.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::backends::Backends;
use super::install::Programs;
use super::process::{Machine, ProcessTree};
use super::row::Row;
use super::settings::Facts;
use super::variant::Variant;
use crate::run::{self, root};

use ringway_testkit::ports::free_port;

/// Time limit for a proxy to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A proxy of the comparison. [`Self::Floor`] does nothing but forward, and so shows the lowest possible cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Peer {
    Floor,
    HaProxy,
    Nginx,
    Envoy,
    Pingora,
    Twemproxy,
    /// Another build of ringway, to measure what a change is worth.
    Before,
    /// A program of a user: ringway with a layer that sets one header, built like [`Self::Release`].
    Layer,
    /// ringway as `cargo install` builds it.
    Release,
    /// ringway as it ships.
    Ringway,
}

impl Peer {
    /// The proxies of a complete comparison.
    pub(super) const ALL: [Self; 9] = [
        Self::Floor,
        Self::HaProxy,
        Self::Nginx,
        Self::Envoy,
        Self::Pingora,
        Self::Twemproxy,
        Self::Layer,
        Self::Release,
        Self::Ringway,
    ];

    /// As `--peers` and the report name it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Floor => "floor",
            Self::HaProxy => "haproxy",
            Self::Nginx => "nginx",
            Self::Envoy => "envoy",
            Self::Pingora => "pingora",
            Self::Twemproxy => "twemproxy",
            Self::Before => "before",
            Self::Layer => "layer",
            Self::Release => "release",
            Self::Ringway => "ringway",
        }
    }

    /// The template of its configuration file in `benches/peers/configs`, if it reads one.
    fn template(self, variant: Variant) -> Option<&'static str> {
        match (self, variant) {
            (Self::Floor | Self::Pingora, _) => None,
            (Self::HaProxy, _) => Some("haproxy.cfg"),
            (Self::Nginx, _) => Some("nginx.conf"),
            (Self::Envoy, Variant::Redis) => Some("envoy-redis.yaml"),
            (Self::Envoy, _) => Some("envoy.yaml"),
            (Self::Twemproxy, _) => Some("twemproxy.yaml"),
            (Self::Before | Self::Layer | Self::Release | Self::Ringway, Variant::Redis) => {
                Some("ringway-redis.yaml")
            }
            (Self::Before | Self::Layer | Self::Release | Self::Ringway, _) => Some("ringway.yaml"),
        }
    }
}

/// What the start of every proxy needs: the machine, the programs, the backends and the certificates.
pub(super) struct BenchSetup<'a> {
    pub(super) machine: &'a Machine,
    pub(super) programs: &'a Programs,
    pub(super) backends: Backends,
    _processes: Vec<ProcessTree>,
}

impl<'a> BenchSetup<'a> {
    /// Makes certificates and starts the backends of these rows. Fails if a certificate cannot be made, or the backends do
    /// not start.
    pub(super) fn prepare(machine: &'a Machine, programs: &'a Programs, rows: &[Row]) -> Result<Self> {
        for (name, key) in [("ecdsa", "ec:prime256v1"), ("rsa", "rsa:2048")] {
            certificate(machine, name, key)?;
        }
        let backends = Backends::choose();
        let mut processes = vec![backends.start(machine, programs)?, backends.start_grpc(machine, programs)?];
        if rows.iter().any(|row| row.variant() == Variant::Redis) {
            processes.extend(backends.start_redis(machine)?);
        }
        Ok(Self { machine, programs, backends, _processes: processes })
    }

    /// Starts a peer on its core and waits until it serves. Fails if the peer does not start to serve. The error shows
    /// its log.
    pub(super) fn start(&self, peer: Peer, variant: Variant) -> Result<Proxy> {
        let [address, admin] = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
        let name = format!("{}-{}", peer.name(), variant.name());
        let ready_file = self.machine.dir.join(format!("{name}.ready"));
        let _ = fs::remove_file(&ready_file);
        let config = self.machine.dir.join(format!("{name}-{}", peer.template(variant).unwrap_or("none")));
        let text = self.config_text(peer, variant, [address, admin])?;
        fs::write(&config, text).with_context(|| config.display().to_string())?;
        let command = self.machine.pinned(
            self.machine.peer_core,
            &self.command_line(peer, variant, [address, admin], &config, &name),
        );
        let mut running = ProcessTree::start(self.machine, &name, command)?;
        let serves = || match peer {
            Peer::Before | Peer::Layer | Peer::Release | Peer::Ringway => ready_file.exists().then_some(()),
            // Nothing is sent, because the protocol differs between variants.
            _ => TcpStream::connect(address).ok().map(drop),
        };
        running.wait_for("serving", START_TIMEOUT, serves)?;
        Ok(Proxy { running, address })
    }

    /// The peer's command line.
    fn command_line(
        &self,
        peer: Peer,
        variant: Variant,
        [address, admin]: [SocketAddr; 2],
        config: &Path,
        name: &str,
    ) -> Vec<String> {
        let (floor, backends) = match variant {
            Variant::Redis => ("redis-floor", self.backends.redis),
            _ => ("floor", self.backends.plain),
        };
        let backends = backends.map(|backend| backend.to_string());
        let dir = self.machine.dir.to_string_lossy();
        let (config, listen) = (config.to_string_lossy(), address.to_string());
        let program = |path: &Path| path.to_string_lossy().into_owned();
        let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        match peer {
            Peer::Floor => {
                let program = program(&self.programs.bench_peer);
                owned(&[&program, floor, "--listen", &listen, "--backends", &backends.join(",")])
            }
            Peer::Pingora => {
                [owned(&[&program(&self.programs.pingora), &listen]), backends.to_vec()].concat()
            }
            Peer::HaProxy => [self.programs.servers[&peer].clone(), owned(&["-db", "-f", &config])].concat(),
            Peer::Nginx => {
                let options = owned(&["-p", &dir, "-e", "stderr", "-c", &config]);
                [self.programs.servers[&peer].clone(), options].concat()
            }
            Peer::Twemproxy => {
                let port = admin.port().to_string();
                owned(&["nutcracker", "-c", &config, "-o", "/dev/stderr", "-a", "127.0.0.1", "-s", &port])
            }
            Peer::Envoy => {
                let fixed = ["envoy", "--concurrency", "1", "--disable-hot-restart", "--log-level", "error"];
                [owned(&fixed), owned(&["-c", &config])].concat()
            }
            Peer::Before | Peer::Layer | Peer::Release | Peer::Ringway => {
                let program = program(&self.programs.builds[&peer]);
                owned(&[&program, "proxy", &config, "--ready-file", &format!("{name}.ready")])
            }
        }
    }

    /// Fills in the peer's template in `benches/peers/configs`. The text is empty if it has none.
    fn config_text(&self, peer: Peer, variant: Variant, [address, admin]: [SocketAddr; 2]) -> Result<String> {
        let Some(file) = peer.template(variant) else { return Ok(String::new()) };
        let template = root().join("benches/peers/configs").join(file);
        let text = fs::read_to_string(&template).with_context(|| template.display().to_string())?;
        let is_root = run::capture("id", &["-u"])?.trim() == "0";
        let dir = self.machine.dir.to_string_lossy();
        let facts = Facts { variant, backends: &self.backends, dir: &dir };
        for (path, text) in facts.lists() {
            fs::write(&path, text).context(path)?;
        }
        // Each client's connection needs one to a backend, each check of a backend needs one, and the proxy needs some
        // files for itself.
        let connections = self.machine.files / 2 - 200 - facts.backends().len() as u64;
        let mut values: Vec<(&str, String)> = vec![
            ("LISTEN", address.to_string()),
            ("PORT", address.port().to_string()),
            ("ADMIN", admin.to_string()),
            ("DIR", dir.clone().into_owned()),
            ("FILES", self.machine.files.to_string()),
            ("CONNECTIONS", connections.to_string()),
            ("USER", if is_root { "user root;" } else { "" }.to_owned()),
        ];
        values.extend(facts.values(file));
        Ok(fill_template(&text, &values))
    }
}

/// Replaces every `{{NAME}}` of these values. The `{{NAMES}}` in a template's first comment stays.
fn fill_template(template: &str, values: &[(&str, String)]) -> String {
    values
        .iter()
        .fold(template.to_owned(), |text, (name, value)| text.replace(&format!("{{{{{name}}}}}"), value))
}

/// A running proxy. Dropping this ends it.
pub(super) struct Proxy {
    pub(super) running: ProcessTree,
    pub(super) address: SocketAddr,
}

/// Makes a self-signed certificate for `localhost`.
fn certificate(machine: &Machine, name: &str, key: &str) -> Result<()> {
    let path = |ending: &str| machine.dir.join(format!("{name}{ending}"));
    let (pem, private) = (path(".pem"), path(".key"));
    let (kind, size) = key.split_once(':').context("a kind and a size")?;
    let curve = format!("ec_paramgen_curve:{size}");
    let bits = format!("rsa:{size}");
    let new: &[&str] =
        if kind == "ec" { &["-newkey", "ec", "-pkeyopt", &curve] } else { &["-newkey", &bits] };
    let (pem_text, private_text) = (pem.to_string_lossy(), private.to_string_lossy());
    let fixed = ["req", "-x509", "-nodes", "-days", "30", "-subj", "/CN=localhost"];
    let names = ["-addext", "subjectAltName=DNS:localhost", "-addext", "basicConstraints=critical,CA:FALSE"];
    let files = ["-keyout", &private_text, "-out", &pem_text];
    run::capture("openssl", &[&fixed[..], new, &names, &files].concat())?;
    // HAProxy wants the certificate and the key in one file.
    let both = [fs::read(&pem)?, fs::read(&private)?].concat();
    fs::write(path(".both.pem"), both).context("writing a certificate")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_placeholders_in_the_proxy_configuration_templates_are_filled_in() {
        let backends = Backends::choose();
        for peer in Peer::ALL {
            for row in Row::ALL.into_iter().filter(|row| row.has_peer(peer)) {
                let variant = row.variant();
                let Some(file) = peer.template(variant) else { continue };
                let text = fs::read_to_string(root().join("benches/peers/configs").join(file)).unwrap();
                let common = ["LISTEN", "PORT", "ADMIN", "DIR", "FILES", "CONNECTIONS", "USER", "NAMES"];
                let mut values: Vec<(&str, String)> = common.map(|name| (name, "7".to_owned())).to_vec();
                values.extend(Facts { variant, backends: &backends, dir: "/x" }.values(file));
                let filled = fill_template(&text, &values);
                assert!(!filled.contains("{{"), "{file}: {filled}");
                let has_tls = variant.certificate() == Some("ecdsa") || variant == Variant::TlsBackends;
                assert_eq!(filled.contains("/x/ecdsa"), has_tls, "{file}: {filled}");
            }
        }
    }
}
