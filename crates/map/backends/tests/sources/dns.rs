//! Tests against dnsmasq.

use std::fs;
use std::sync::Arc;

use ringway_backends::{DnsOptions, DnsRecords, FileEntry, FileOptions, ListedBackend, Observation, Source};
use tempfile::TempDir;

use crate::support::{Reports, Server, free_port, resolver};

/// A dnsmasq that serves the zone `test`. Each change of the records restarts it.
struct Zone {
    dir: TempDir,
    port: u16,
    server: Option<Server>,
}

impl Zone {
    async fn start(records: &str) -> Self {
        let mut zone = Self { dir: TempDir::new().unwrap(), port: free_port(), server: None };
        zone.change(records).await;
        zone
    }

    /// Replaces the records.
    async fn change(&mut self, records: &str) {
        self.stop();
        let file = self.dir.path().join("dnsmasq.conf");
        // dnsmasq must not forward queries, and must only listen on loopback.
        let fixed = "no-resolv\nno-hosts\nno-daemon\nlocal=/test/\nlisten-address=127.0.0.1\nbind-interfaces\nlocal-ttl=1\nuser=\npid-file=";
        fs::write(&file, format!("{fixed}\nport={}\n{records}\n", self.port)).unwrap();
        let arguments = [format!("--conf-file={}", file.display())];
        self.server = Some(Server::start("dnsmasq", self.port, &arguments).await);
    }

    fn stop(&mut self) {
        self.server = None;
    }
}

fn srv(name: &str, port: u16) -> Reports {
    let records = DnsRecords::Srv { name: name.to_owned() };
    Reports::of(|to| Source::Dns(DnsOptions { records, resolver: resolver(port) }).run(to))
}

const CACHE_0: &str =
    "srv-host=_http._tcp.cache.test,cache-0.cache.test,80\nhost-record=cache-0.cache.test,127.0.0.10";
const CACHE_1: &str =
    "srv-host=_http._tcp.cache.test,cache-1.cache.test,80\nhost-record=cache-1.cache.test,127.0.0.11";

#[tokio::test]
#[ignore = "needs dnsmasq"]
async fn backend_list_follows_srv_records_after_changes_and_outages() {
    let mut zone = Zone::start(&format!("{CACHE_0}\n{CACHE_1}")).await;
    let mut reports = srv("_http._tcp.cache.test.", zone.port);
    reports.list("cache-0 127.0.0.10:80, cache-1 127.0.0.11:80").await;
    // The server returns under its old name with a new address.
    zone.change(&format!("{CACHE_0}\n{}", CACHE_1.replace("0.11", "0.12"))).await;
    reports.list("cache-0 127.0.0.10:80, cache-1 127.0.0.12:80").await;
    zone.stop();
    reports.failure("refused").await;
    zone.change("").await;
    reports.failure("`_http._tcp.cache.test.` does not exist").await;
    zone.change(CACHE_0).await;
    reports.list("cache-0 127.0.0.10:80").await;
}

#[tokio::test]
#[ignore = "needs dnsmasq"]
async fn dns_response_that_exceeds_a_udp_packet_is_read_over_tcp() {
    let record = |n: usize| {
        let host = format!("cache-{n}.a-long-name-that-fills-packets.test");
        format!(
            "srv-host=_http._tcp.cache.test,{host},80\nhost-record={host},127.0.{}.{}\n",
            n / 200,
            n % 200 + 1
        )
    };
    // The records exceed a UDP packet, and the hosts exceed the number of concurrent lookups.
    let zone = Zone::start(&(0..200).map(record).collect::<String>()).await;
    let mut reports = srv("_http._tcp.cache.test.", zone.port);
    let found = reports.until(|observation| matches!(observation, Observation::Backends(_)));
    let Observation::Backends(list) = found.await else { panic!("a list was awaited") };
    assert_eq!(list.len(), 200);
}

#[tokio::test]
#[ignore = "needs dnsmasq"]
async fn backends_from_address_records_get_the_configured_port() {
    let zone = Zone::start("host-record=web.test,127.0.0.21\nhost-record=web.test,127.0.0.22").await;
    let records = DnsRecords::Addresses { host: "web.test.".to_owned(), port: 8080 };
    let options = DnsOptions { records, resolver: resolver(zone.port) };
    let mut reports = Reports::of(|to| Source::Dns(options).run(to));
    reports.list("127.0.0.21 127.0.0.21:8080, 127.0.0.22 127.0.0.22:8080").await;
}

#[tokio::test]
#[ignore = "needs dnsmasq"]
async fn backend_keeps_its_last_address_if_its_host_name_disappears() {
    let mut zone = Zone::start("host-record=web-1.test,127.0.0.31\ncname=web-2.test,web-1.test").await;
    let backend =
        |name: &str, address: &str| ListedBackend::new(name.parse().unwrap(), address.parse().unwrap());
    let list = [backend("a", "web-1.test:80"), backend("b", "web-2.test:81"), backend("c", "127.0.0.1:82")];
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), "any text").unwrap();
    let parse = Arc::new(move |_: &str| Ok(list.iter().cloned().map(FileEntry::Valid).collect()));
    let options = FileOptions { path: file.path().to_owned(), parse, resolver: resolver(zone.port) };
    let mut reports = Reports::of(|to| Source::File(options).run(to));
    reports.list("a 127.0.0.31:80, b 127.0.0.31:81, c 127.0.0.1:82").await;
    zone.change("host-record=web-1.test,127.0.0.32").await;
    // The second name no longer exists, so its backend keeps the last address.
    reports.list("a 127.0.0.32:80, b 127.0.0.31:81, c 127.0.0.1:82").await;
}
