//! The small programs that `cargo xtask peers` needs, in one binary, so that one build makes all of them.
//!
//! `bench-peer backend` answers requests. `bench-peer load` sends requests and checks the answers. `bench-peer floor`
//! and `redis-floor` are proxies that do nothing but forward, and show what that alone costs. All share [`poll`] (epoll
//! without a runtime), [`http`] and [`websocket`] (the parts of these protocols that they need) and [`arguments`].
//! Only [`grpc`] and [`store`], the load of a store, use libraries for their protocols.

mod arguments;
mod backend;
mod floor;
mod grpc;
mod http;
mod load;
mod poll;
mod redis_floor;
mod store;
mod stream;
mod websocket;

use std::process::ExitCode;

const USAGE: &str = "\
bench-peer backend --listen A,B,C [--tls-listen D,E,F --certificate FILE --key FILE]
                answers requests on each address
bench-peer floor --listen A --backends A,B,C  forwards requests and does nothing else
bench-peer redis-floor --listen A --backends A,B,C  the same for Redis
bench-peer grpc-backend --listen A,B,C  returns each gRPC message
bench-peer load calls|streams|quiet --target A --seconds S --connections N
bench-peer load closed|rate|bursts|messages|commands|handshakes|connections|uploads|hold --target A --seconds S
                [--connections N] [--rate R] [--body BYTES] [--pipeline N] [--certificate FILE]
                [--request plain|escapes|browser] [--response chunked|closing]
bench-peer reads|writes --store ringway|etcd --target A --connections N --keys N --body BYTES --first N
                --count N|--seconds S  reads or stores values";

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let outcome = match words.as_slice() {
        ["backend", rest @ ..] => backend::run(rest),
        ["floor", rest @ ..] => floor::run(rest),
        ["redis-floor", rest @ ..] => redis_floor::run(rest),
        ["grpc-backend", rest @ ..] => grpc::backend(rest),
        [kind @ ("reads" | "writes"), rest @ ..] => store::run(kind, rest),
        ["load", kind @ ("calls" | "streams" | "quiet"), rest @ ..] => grpc::load(kind, rest),
        ["load", kind, rest @ ..] => load::run(kind, rest),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench-peer: {error:#}");
            ExitCode::FAILURE
        }
    }
}
