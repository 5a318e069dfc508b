//! The `ringway` program. Its code is a library, which cargo can compile beside its dependencies. A binary must wait for them.

use mimalloc::MiMalloc;

/// Requests often allocate memory on one thread and free it on another. With the system's allocator, that takes an
/// eighth of a storage node's processor time under load, so this program uses mimalloc.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> std::process::ExitCode {
    ringway::main()
}
