//! A network namespace for each process of a cluster, and a bridge that connects them. nft rules inside a namespace
//! drop some of its packets. Needs root, `ip` and `nft`.
//!
//! The end-to-end tests and `cargo xtask long half-broken` use them.

use std::process::{Command, Stdio};

/// The names of the namespaces and the addresses in them.
#[derive(Debug, Clone)]
pub struct NamespaceNames {
    /// The beginning of every name: other runs on this machine have another one.
    tag: String,
    /// The first three bytes of every address.
    subnet: &'static str,
}

/// The namespaces and their bridge. Dropping this removes them.
#[derive(Debug)]
pub struct Namespaces {
    names: NamespaceNames,
}

impl NamespaceNames {
    /// The address of a member: `proxy`, or a node from `n1` to `n99`.
    pub fn host(&self, id: &str) -> String {
        format!("{}.{}", self.subnet, number(id))
    }

    /// The beginning of a command line that runs a program in the namespace of a member.
    pub fn enter(&self, id: &str) -> [String; 4] {
        ["ip".to_owned(), "netns".to_owned(), "exec".to_owned(), self.space(id)]
    }

    fn space(&self, id: &str) -> String {
        format!("{}-{id}", self.tag)
    }

    /// The name of the interface at the bridge's end of a member's link.
    fn outside(&self, id: &str) -> String {
        format!("{}{}", self.tag, number(id))
    }

    fn bridge(&self) -> String {
        format!("{}br", self.tag)
    }
}

fn number(id: &str) -> u8 {
    id.strip_prefix('n').and_then(|number| number.parse().ok()).unwrap_or(100)
}

impl Namespaces {
    /// Creates a namespace for each member. This machine reaches them through the bridge. `subnet` is the beginning of
    /// their addresses, such as `10.77.0`.
    pub fn new(subnet: &'static str, ids: &[&str]) -> Result<Self, String> {
        let names = NamespaceNames { tag: format!("rw{}", std::process::id() % 10_000), subnet };
        let namespaces = Self { names };
        namespaces.remove();
        let bridge = namespaces.names.bridge();
        ip(&["link", "add", &bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{subnet}.254/24"), "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        for id in ids {
            namespaces.add(id)?;
        }
        Ok(namespaces)
    }

    /// The names and addresses, which stay valid as long as the namespaces exist.
    pub fn names(&self) -> &NamespaceNames {
        &self.names
    }

    fn add(&self, id: &str) -> Result<(), String> {
        let (space, outside) = (self.names.space(id), self.names.outside(id));
        ip(&["netns", "add", &space])?;
        ip(&["link", "add", &outside, "type", "veth", "peer", "name", "eth0", "netns", &space])?;
        ip(&["link", "set", &outside, "master", &self.names.bridge()])?;
        ip(&["link", "set", &outside, "up"])?;
        let inside = |args: &[&str]| ip(&[&["-n", &space], args].concat());
        inside(&["addr", "add", &format!("{}/24", self.names.host(id)), "dev", "eth0"])?;
        inside(&["link", "set", "lo", "up"])?;
        inside(&["link", "set", "eth0", "up"])
    }

    /// Drops the packets of a member that match a rule, until [`Self::heal`]. A rule is a hook (`input` or `output`) and a
    /// match of nft, such as `tcp dport 80`.
    pub fn drop_packets(&self, id: &str, rules: &[(&str, String)]) -> Result<(), String> {
        let mut script = "add table inet cut".to_owned();
        for hook in ["input", "output"] {
            script += &format!(
                "; add chain inet cut {hook} {{ type filter hook {hook} priority 0 ; policy accept ; }}"
            );
        }
        for (hook, packets) in rules {
            script += &format!("; add rule inet cut {hook} {packets} drop");
        }
        self.nft(id, &script)
    }

    /// Ends the effect of [`Self::drop_packets`].
    pub fn heal(&self, id: &str) -> Result<(), String> {
        self.nft(id, "delete table inet cut")
    }

    fn nft(&self, id: &str, script: &str) -> Result<(), String> {
        let [program, words @ ..] = self.names.enter(id);
        let mut command = Command::new(program);
        command.args(words).args(["nft", script]);
        finish(command)
    }

    fn remove(&self) {
        let spaces = Command::new("ip").args(["netns", "list"]).stdin(Stdio::null()).output();
        let spaces = spaces.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        for line in spaces.unwrap_or_default().lines() {
            let name = line.split_whitespace().next().unwrap_or_default();
            if let Some(id) = name.strip_prefix(&format!("{}-", self.names.tag)) {
                // Deletes the link first: the kernel empties a namespace late, and the next run may need the link's
                // name.
                let _ = ip(&["link", "delete", &self.names.outside(id)]);
                let _ = ip(&["netns", "delete", name]);
            }
        }
        // An error means that there is no bridge.
        let _ = ip(&["link", "delete", &self.names.bridge()]);
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        self.remove();
    }
}

fn ip(args: &[&str]) -> Result<(), String> {
    let mut command = Command::new("ip");
    command.args(args);
    finish(command)
}

fn finish(mut command: Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("{command:?}: {error}"))?;
    let problem = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("{command:?}: {}: {problem}", output.status)) }
}
