//! The loads with HTTP/2, which `h2load` sends.

use std::fs;

use anyhow::{Context, Result, bail};

use super::load::Sample;
use super::peer::Proxy;
use super::process::{Machine, now};

/// Bytes of a small body, and of a long one.
const SMALL: u64 = 128;
const BLOB: u64 = 1 << 20;
/// Number of distinct keys.
const KEYS: usize = 1_000;

/// What the clients ask for.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Http2Load {
    /// Small responses without TLS, on 8 connections of 32 streams.
    Small,
    /// Long responses with TLS, on 16 connections of one stream.
    Blobs,
    /// The same for long requests.
    Uploads,
}

impl Http2Load {
    /// Loads a proxy. `h2load` gets a number of requests and not a time, so that it waits for every response.
    pub(super) fn run(self, machine: &Machine, proxy: &Proxy, seconds: f64) -> Result<Sample> {
        let per_second = if self == Self::Small { 30_000.0 } else { 1_600.0 };
        let requests = (seconds * per_second) as u64;
        let words = self.command(machine, proxy, requests)?;
        let before = proxy.running.usage();
        let started = now();
        let output = machine.pinned(machine.load_core, &words).output().context("cannot start h2load")?;
        let seconds = started.elapsed().as_secs_f64();
        let (user, system) = proxy.running.usage().since(&before);
        let text = String::from_utf8_lossy(&output.stdout);
        let body_bytes = if self == Self::Blobs { BLOB } else { SMALL };
        check(&text, requests, body_bytes).with_context(|| text.trim_end().to_owned())?;
        let micros = 1e6 / requests as f64;
        let [user, system] = [user, system].map(|seconds| seconds * micros);
        Ok(Sample { requests: requests as f64, seconds, user, system, p50: 0.0, p99: 0.0 })
    }

    /// Writes the files that `h2load` reads, and returns its command line.
    fn command(self, machine: &Machine, proxy: &Proxy, requests: u64) -> Result<Vec<String>> {
        // The key's first letter selects the backend's response.
        let (scheme, letter) = match self {
            Self::Small => ("http", 'a'),
            Self::Blobs => ("https", 'd'),
            Self::Uploads => ("https", 'u'),
        };
        let url = |key| format!("{scheme}://{}/kv/{letter}-key-{key:06}\n", proxy.address);
        fs::write(machine.dir.join("h2load-keys"), (0..KEYS).map(url).collect::<String>())?;
        let requests = requests.to_string();
        let mut words = vec!["h2load", "-n", &requests, "-t", "1", "-N", "30s", "-i", "h2load-keys"];
        if self == Self::Small {
            words.extend(["-c", "8", "-m", "32"]);
        } else {
            // With a choice, the peers would use different ciphers.
            words.extend(["-c", "16", "-m", "1", "--tls13-ciphers", "TLS_AES_128_GCM_SHA256"]);
        }
        if self == Self::Uploads {
            fs::write(machine.dir.join("h2load-body"), vec![b'x'; BLOB as usize])?;
            words.extend(["-H", ":method: PUT", "-d", "h2load-body"]);
        }
        Ok(words.into_iter().map(str::to_owned).collect())
    }
}

/// Fails unless every request was answered with a status of 2xx and the whole body.
fn check(text: &str, requests: u64, body_bytes: u64) -> Result<()> {
    let number = |line: &str, before: &str| -> Option<u64> {
        let line = text.lines().find_map(|found| found.strip_prefix(line))?;
        let words: Vec<&str> = line.split([' ', ',', '(', ')']).filter(|word| !word.is_empty()).collect();
        let at = words.iter().position(|word| *word == before)?;
        words.get(at.checked_sub(1)?)?.parse().ok()
    };
    let succeeded = number("requests:", "succeeded").context("h2load says nothing of requests")?;
    let good = number("status codes:", "2xx").context("h2load says nothing of status codes")?;
    if (succeeded, good) != (requests, requests) {
        bail!("{succeeded} of {requests} requests succeeded, {good} with a status of 2xx");
    }
    let traffic = text
        .lines()
        .find_map(|line| line.strip_prefix("traffic:"))
        .context("h2load says nothing of traffic")?;
    // `12.3MB (12900000) total, …, 1.2MB (1280000) data`
    let data = traffic.split(',').find_map(|part| part.trim().strip_suffix("data")).context("nor of data")?;
    let bytes = data.split(['(', ')']).nth(1).and_then(|bytes| bytes.parse::<u64>().ok());
    if bytes != Some(requests * body_bytes) {
        bail!("{bytes:?} bytes of bodies, and not {}", requests * body_bytes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const H2LOAD: &str = "\
finished in 1.20s, 8333.33 req/s, 1.5MB/s
requests: 10000 total, 10000 started, 10000 done, 10000 succeeded, 0 failed, 0 errored, 0 timeout
status codes: 10000 2xx, 0 3xx, 0 4xx, 0 5xx
traffic: 1.50MB (1570000) total, 100.0KB (102400) headers (space savings 91.03%), 1.22MB (1280000) data
";

    #[test]
    fn incomplete_h2load_result_is_refused() {
        check(H2LOAD, 10_000, 128).unwrap();
        assert!(check(H2LOAD, 10_001, 128).is_err());
        assert!(check(&H2LOAD.replace("10000 2xx, 0 3xx", "9999 2xx, 1 3xx"), 10_000, 128).is_err());
        assert!(check(&H2LOAD.replace("(1280000) data", "(1279872) data"), 10_000, 128).is_err());
        assert!(check("", 10_000, 128).is_err());
    }
}
