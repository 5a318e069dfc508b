//! Keeps optional steps out of the memory and the code of the usual request.

use std::pin::Pin;

/// Boxes a future that the usual request does not need. Unboxed, it would enlarge the future of every request. The
/// compiler also moves the branch with this call aside, and does not inline the future's code.
#[cold]
#[inline(never)]
pub fn out_of_line<'a, T>(future: impl Future<Output = T> + 'a) -> Pin<Box<dyn Future<Output = T> + 'a>> {
    Box::pin(future)
}
