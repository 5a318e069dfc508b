//! Names of the cargo profiles in Cargo.toml.

/// The profile of the build that ships. Packages, benchmarks and long runs use it.
pub(crate) const SHIPPED: &str = "dist";

/// The profile of `cargo build --release`. [`SHIPPED`] has the same settings, and a directory of its own for the
/// profile-guided program. Instructions are counted in this one.
pub(crate) const RELEASE: &str = "release";
