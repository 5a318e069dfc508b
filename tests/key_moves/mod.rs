//! Tables in etcd and in ringway's store, and keys that move to another pool while their clients work.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod firms;
mod sources;
mod steps;
mod under_load;
