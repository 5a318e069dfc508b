//! The points of a server on the ring of each proxy.
//!
//! *Sources*, as of their releases in 2025: nginx `src/http/modules/ngx_http_upstream_hash_module.c`; HAProxy
//! `src/lb_chash.c`; twemproxy `src/hashkit/nc_ketama.c`; Envoy
//! `source/extensions/load_balancing_policies/ring_hash/ring_hash_lb.cc`.

use md5::{Digest as _, Md5};
use xxhash_rust::xxh3::xxh3_64;
use xxhash_rust::xxh64::xxh64;

use super::RING_POINTS_MAX;
use crate::ids::NodeIndex;
use crate::keyhash::{avalanche, scale_to_64_bits};
use crate::membership::Membership;
use crate::settings::ProxyRing;

/// nginx: points per unit of weight.
const NGINX_POINTS: usize = 160;
/// HAProxy: points per unit of weight, and the largest weight. The points of a server are hashes of consecutive
/// numbers, which begin at the server's own number times `HAPROXY_STRIDE`.
const HAPROXY_POINTS: usize = 16;
const HAPROXY_WEIGHT_MAX: u32 = 256;
const HAPROXY_STRIDE: u32 = 4_096;
/// twemproxy: points per server on average, and points per digest.
const KETAMA_POINTS: f32 = 160.0;
const KETAMA_POINTS_PER_DIGEST: f32 = 4.0;
/// Envoy: the smallest number of points of a whole ring (`minimum_ring_size`).
const ENVOY_RING_MIN: f64 = 1_024.0;

/// The points of all servers, unsorted.
pub(super) fn of(kind: ProxyRing, membership: &Membership) -> Vec<(u64, NodeIndex)> {
    let weights: Vec<u32> = membership.nodes().iter().map(|node| node.weight.get()).collect();
    let counts = match kind {
        ProxyRing::Nginx => weights.iter().map(|&weight| NGINX_POINTS * weight as usize).collect(),
        ProxyRing::HaProxy => {
            weights.iter().map(|&weight| HAPROXY_POINTS * weight.min(HAPROXY_WEIGHT_MAX) as usize).collect()
        }
        ProxyRing::Ketama => ketama_counts(&weights),
        ProxyRing::Envoy => envoy_counts(&weights),
    };
    let counts = limit_points(counts);
    let mut points = Vec::with_capacity(counts.iter().sum());
    for ((node, &count), index) in membership.nodes().iter().zip(&counts).zip(0..) {
        let server = membership.ring_name(node);
        let mut add = |position| points.push((position, NodeIndex(index)));
        match kind {
            ProxyRing::Nginx => nginx(server, count).for_each(&mut add),
            ProxyRing::HaProxy => haproxy(server, count).for_each(&mut add),
            ProxyRing::Ketama => ketama(server, count).for_each(&mut add),
            ProxyRing::Envoy => envoy(server, count).for_each(&mut add),
        }
    }
    points
}

/// Limits a ring to [`RING_POINTS_MAX`] points, plus at most one per server.
fn limit_points(mut counts: Vec<usize>) -> Vec<usize> {
    let total: usize = counts.iter().sum();
    if total > RING_POINTS_MAX {
        for count in counts.iter_mut().filter(|count| **count > 0) {
            *count = (*count as u128 * RING_POINTS_MAX as u128 / total as u128).max(1) as usize;
        }
    }
    counts
}

/// The points form a chain: each is the CRC32 of the host, a zero byte, the port, and the previous point.
fn nginx(server: &str, count: usize) -> impl Iterator<Item = u64> {
    let is_port = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit());
    let split_port = || server.rsplit_once(':').filter(|(_, port)| is_port(port));
    let (host, port) = match nginx_socket_path(server) {
        Some(path) => (path, ""),
        None => split_port().unwrap_or((server, "")),
    };
    let mut start = crc32fast::Hasher::new();
    for part in [host, "\0", port] {
        start.update(part.as_bytes());
    }
    let mut position = 0_u32;
    (0..count).map(move |_| {
        let mut hasher = start.clone();
        hasher.update(&position.to_le_bytes());
        position = hasher.finalize();
        scale_to_64_bits(position)
    })
}

/// The path of `unix:/path`. nginx leaves the prefix out of the hash, in any case of its letters.
pub(super) fn nginx_socket_path(server: &str) -> Option<&str> {
    let (prefix, path) = server.split_at_checked("unix:".len())?;
    prefix.eq_ignore_ascii_case("unix:").then_some(path)
}

fn haproxy(server: &str, count: usize) -> impl Iterator<Item = u64> {
    let first = number_at_end(server).wrapping_mul(HAPROXY_STRIDE);
    (0..count as u32).map(move |ordinal| scale_to_64_bits(avalanche(first.wrapping_add(ordinal))))
}

/// The number at the end of a text, because HAProxy hashes a server's number. If the text does not end with a number, a
/// number is derived from the hash of the text; HAProxy itself has no such case.
pub(super) fn number_at_end(server: &str) -> u32 {
    let digits = server.trim_end_matches(|c: char| c.is_ascii_digit()).len();
    server[digits..].parse().unwrap_or(xxh3_64(server.as_bytes()) as u32)
}

fn ketama(server: &str, count: usize) -> impl Iterator<Item = u64> {
    let position = |four: &[u8]| {
        scale_to_64_bits(four.iter().rev().fold(0, |position, &byte| position << 8 | u32::from(byte)))
    };
    let digest = move |ordinal| {
        let digest: [u8; 16] = Md5::digest(format!("{server}-{ordinal}")).into();
        std::array::from_fn::<u64, 4, _>(|at| position(&digest[at * 4..][..4]))
    };
    (0..count.div_ceil(4)).flat_map(digest).take(count)
}

/// The number of points of each server: its share of 160 points per server, rounded down to whole digests.
///
/// twemproxy computes in single precision and truncates the result; exact arithmetic would give some servers four
/// points more. IEEE 754 defines each of these steps exactly, so every platform gets the same result.
fn ketama_counts(weights: &[u32]) -> Vec<usize> {
    let total = weights.iter().sum::<u32>() as f32;
    let servers = weights.len() as f32;
    let count = |&weight: &u32| {
        let share = weight as f32 / total * KETAMA_POINTS / KETAMA_POINTS_PER_DIGEST * servers;
        (f64::from(share) + 1e-10) as f32 as usize * 4
    };
    weights.iter().map(count).collect()
}

fn envoy(server: &str, count: usize) -> impl Iterator<Item = u64> {
    (0..count).map(move |ordinal| xxh64(format!("{server}_{ordinal}").as_bytes(), 0))
}

/// The number of points of each server. The lightest one gets a whole number of points. Each of the other servers gets
/// as many points as are needed to keep the running total at its target.
///
/// Envoy computes in double precision and takes the servers in the order of its configuration. This function takes them
/// in the order of their ids. If the shares are not whole numbers, a different order moves single points from one
/// server to the next.
fn envoy_counts(weights: &[u32]) -> Vec<usize> {
    let total: f64 = weights.iter().map(|&weight| f64::from(weight)).sum();
    let shares = || weights.iter().map(|&weight| f64::from(weight) / total);
    let lightest = shares().fold(1.0, f64::min);
    let scale = ((lightest * ENVOY_RING_MIN).ceil() / lightest).min(RING_POINTS_MAX as f64);
    let (mut placed, mut target) = (0.0_f64, 0.0_f64);
    let count = |share| {
        target += scale * share;
        let before = placed;
        placed = target.ceil().max(before);
        (placed - before) as usize
    };
    shares().map(count).collect()
}
