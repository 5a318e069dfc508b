//! Compiles the programs of `examples/layers/` as the examples of this package.
//!
//! The library is empty. `cargo package` leaves out examples in another folder, and refuses a package without a target.
