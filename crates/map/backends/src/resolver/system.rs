//! Reads the system's DNS settings: `/etc/resolv.conf`.

use std::net::{SocketAddr, SocketAddrV6};
use std::path::Path;

use resolv_conf::ScopedIp;

use crate::file::read_whole;

/// Largest accepted `resolv.conf`, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Largest number of search domains, because each adds a query. Older versions of glibc allow six.
const SEARCH_DOMAINS_MAX: usize = 32;
pub(super) const DNS_PORT: u16 = 53;

/// The content of `resolv.conf`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SystemDns {
    pub(super) servers: Vec<SocketAddr>,
    search_domains: Vec<String>,
    /// `ndots`: names with fewer dots are tried with the search domains first.
    dots_min: usize,
}

impl SystemDns {
    /// Reads the file. As in other resolvers, a missing file counts as empty. Blocks the thread.
    pub(super) fn read(resolv_conf: &Path) -> Self {
        let read = |path: &Path| read_whole(path, FILE_BYTES_MAX).unwrap_or_default();
        let host_name = read(Path::new("/proc/sys/kernel/hostname"));
        Self::parse(&read(resolv_conf), &String::from_utf8_lossy(&host_name))
    }

    /// `host_name`: the name of this machine. If `resolv.conf` names no domain, the one in this name is searched
    /// (resolv.conf(5)).
    fn parse(resolv_conf: &[u8], host_name: &str) -> Self {
        let (config, _) = resolv_conf::Config::parse_with_errors(resolv_conf);
        let servers = config.get_nameservers_or_local().iter().map(server).collect();
        let domains = config.get_last_search_or_domain();
        let search_domains =
            domains.map(|domain| domain.trim_matches('.')).filter(|domain| !domain.is_empty());
        let mut search_domains: Vec<String> =
            search_domains.take(SEARCH_DOMAINS_MAX).map(str::to_owned).collect();
        if search_domains.is_empty()
            && let Some((_, domain)) = host_name.trim().split_once('.')
        {
            search_domains.push(domain.to_owned());
        }
        let dots_min = usize::try_from(config.ndots).unwrap_or(usize::MAX);
        Self { servers, search_domains, dots_min }
    }

    /// The name with and without the search domains, in the order of the lookups.
    pub(super) fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(complete) = name.strip_suffix('.') {
            return vec![complete.to_owned()];
        }
        let mut candidates: Vec<String> =
            self.search_domains.iter().map(|domain| format!("{name}.{domain}")).collect();
        let has_dots = name.matches('.').count() >= self.dots_min;
        candidates.insert(if has_dots { 0 } else { candidates.len() }, name.to_owned());
        candidates
    }
}

fn server(ip: &ScopedIp) -> SocketAddr {
    match ip {
        ScopedIp::V4(ip) => SocketAddr::from((*ip, DNS_PORT)),
        ScopedIp::V6(ip, scope) => {
            let scope = scope.as_deref().map_or(0, interface_number);
            SocketAddr::V6(SocketAddrV6::new(*ip, DNS_PORT, 0, scope))
        }
    }
}

/// The index of a network interface, given as number or name. The parser accepts only letters and digits, so `scope` is
/// safe in a path.
fn interface_number(scope: &str) -> u32 {
    let number =
        || std::fs::read_to_string(format!("/sys/class/net/{scope}/ifindex")).ok()?.trim().parse().ok();
    scope.parse().ok().or_else(number).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBERNETES: &[u8] = b"search prod.svc.cluster.local svc.cluster.local cluster.local\nnameserver 10.96.0.10\noptions ndots:5\n";

    #[test]
    fn name_with_a_final_dot_skips_search_domains() {
        let names = SystemDns::parse(KUBERNETES, "web-0.cache.prod.svc.cluster.local");
        assert_eq!(names.servers, ["10.96.0.10:53".parse().unwrap()]);
        assert_eq!(names.candidates("cache.prod.svc.cluster.local.").len(), 1);
        let tried = names.candidates("cache.dev");
        assert_eq!(tried.len(), 4);
        assert_eq!(tried[1], "cache.dev.svc.cluster.local", "before a public domain of that name");
        assert_eq!(tried[3], "cache.dev");
        assert_eq!(names.candidates("_http._tcp.cache.prod.svc.cluster.local")[0].matches('.').count(), 6);
    }

    #[test]
    fn search_domain_is_tried_first_only_for_names_without_dots() {
        let names = SystemDns::parse(b"domain example\n", "app-7.corp.example\n");
        assert_eq!(names.candidates("web"), ["web.example", "web"]);
        assert_eq!(names.candidates("web.internal"), ["web.internal", "web.internal.example"]);
        assert_eq!(names.servers[0], "127.0.0.1:53".parse().unwrap(), "the machine itself, as everywhere");
    }

    #[test]
    fn domain_of_the_machine_is_searched_if_resolv_conf_names_none() {
        let names = SystemDns::parse(b"nameserver 10.0.0.1\n", "app-7.corp.example\n");
        assert_eq!(names.candidates("web-1"), ["web-1.corp.example", "web-1"]);
        assert_eq!(SystemDns::parse(b"", "app-7\n").candidates("web-1"), ["web-1"]);
    }
}
