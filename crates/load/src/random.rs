//! A random number generator whose sequence is determined by a seed.

pub use ringway_base::{Rng as Random, mix};
