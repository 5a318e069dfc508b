//! End-to-end tests: each runs the built binary as real processes on loopback.
//!
//! All of them are modules of one test binary, which links once. Run one module with
//! `cargo test --test end_to_end MODULE::`.

mod access_log;
mod admin_access;
mod backends;
mod bad_input;
mod balancer;
mod chaos;
mod claimed;
mod cluster;
mod command_line;
mod compat;
mod dashboard;
mod demo;
mod diagnosis;
mod directory;
mod failing_disk;
mod failover;
mod faults;
mod former_proxy;
mod getting_started;
mod idle;
mod key_moves;
mod keys;
mod kubernetes;
mod late_requests;
mod lists;
mod load;
mod machine;
mod membership;
mod metrics;
mod moving_in;
mod observability;
mod operating;
mod operators;
mod overview;
mod page;
mod pools;
mod public_names;
mod redis;
mod reload;
mod replicas;
mod routes;
mod service;
mod sim;
mod slow_clients;
mod sticky;
mod support;
mod tables;
mod tls;
mod upstream_tls;
mod whole;
mod words;
