//! Looks up host names with the system's resolver (`getaddrinfo`). A name therefore means the same in every setting,
//! and the same as for other programs on this machine: `/etc/hosts`, search domains and `nsswitch.conf` apply.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Longest time for a lookup. The system's resolver asks each DNS server for 5 s, up to twice (resolv.conf(5)). With
/// less time, a name would not resolve while the first of two servers is down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Largest number of lookups at the same time. Each takes a thread of the runtime, also beyond [`LOOKUP_TIMEOUT`], because
/// the system's resolver cannot be stopped. The runtime has 512 threads, which files and status pages need, too.
const LOOKUPS_MAX: usize = 64;
static LOOKUPS: Semaphore = Semaphore::const_new(LOOKUPS_MAX);
/// The system's messages for a name that does not exist, or that has no address: first those of glibc, then that of
/// musl.
const NOT_FOUND: [&str; 3] =
    ["Name or service not known", "No address associated with hostname", "Name does not resolve"];

/// The addresses of `HOST:PORT`, in the order in which to try them (RFC 6724): those that this machine cannot reach
/// come last. Never empty.
///
/// # Errors
/// [`io::ErrorKind::NotFound`]: the name does not exist. Other kinds: it may exist, but the lookup failed.
pub async fn lookup(target: impl Into<String>) -> io::Result<Vec<SocketAddr>> {
    let target = target.into();
    if let Ok(address) = target.parse() {
        return Ok(vec![address]);
    }
    refuse_octal(&target).map_err(io::Error::other)?;
    let found = timeout(LOOKUP_TIMEOUT, lookup_name(target)).await.map_err(|_| {
        let seconds = LOOKUP_TIMEOUT.as_secs();
        io::Error::new(io::ErrorKind::TimedOut, format!("no DNS server responds within {seconds} s"))
    })?;
    let addresses = found.map_err(explain)?;
    if addresses.is_empty() { Err(not_found()) } else { Ok(addresses) }
}

/// Checks that the system's resolver reads `HOST:PORT` as people do.
///
/// # Errors
/// The host is like `10.0.0.010`, which means `10.0.0.8` there.
pub fn refuse_octal(target: &str) -> Result<(), &'static str> {
    let host = target.rsplit_once(':').map_or(target, |(host, _)| host);
    let is_octal =
        |part: &str| part.starts_with('0') && u32::from_str_radix(part, 8).is_ok_and(|number| number >= 8);
    if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') && host.split('.').any(is_octal) {
        return Err(
            "a number with a leading zero would be read as octal; write the IP address without such zeros",
        );
    }
    Ok(())
}

async fn lookup_name(target: String) -> io::Result<Vec<SocketAddr>> {
    let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
    // The task keeps the permit when the caller stops waiting, as the lookup goes on.
    let found = tokio::spawn(async move {
        let _permit = permit;
        lookup_host(target).await.map(Iterator::collect)
    });
    found.await.map_err(io::Error::other)?
}

/// Gives errors for unknown names a kind of their own. The standard library only has the system's text.
fn explain(error: io::Error) -> io::Error {
    let text = error.to_string();
    if NOT_FOUND.iter().any(|end| text.ends_with(end)) { not_found() } else { error }
}

fn not_found() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the name does not exist")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn padded_ip_address_does_not_lead_to_another_host() {
        assert!(lookup("127.0.0.010:80").await.unwrap_err().to_string().contains("octal"));
    }

    #[tokio::test]
    async fn unknown_host_name_is_distinguished_from_a_failed_dns_lookup() {
        assert_eq!(lookup("127.0.0.1:80").await.unwrap(), ["127.0.0.1:80".parse().unwrap()]);
        assert!(lookup("localhost:80").await.unwrap().iter().all(|found| found.ip().is_loopback()));
        let failure =
            |text: &str| explain(io::Error::other(format!("failed to lookup address information: {text}")));
        assert_eq!(failure("Name or service not known").kind(), io::ErrorKind::NotFound);
        assert_eq!(failure("Temporary failure in name resolution").kind(), io::ErrorKind::Other);
    }

    #[tokio::test(start_paused = true)]
    async fn ip_address_is_resolved_even_if_all_dns_lookup_slots_are_taken() {
        let _all = LOOKUPS.acquire_many(LOOKUPS_MAX as u32).await.unwrap();
        assert_eq!(lookup("localhost:80").await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(lookup("[::1]:80").await.unwrap(), ["[::1]:80".parse().unwrap()]);
    }
}
