//! The rules of gossip. Each is tested with as few members as possible, on virtual time.

mod harness;
mod hostile;
mod identity;
mod keys;
mod paths;
mod spread;
mod standby;
mod swim;
mod tree;
