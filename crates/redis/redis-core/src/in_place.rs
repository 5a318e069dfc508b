//! Appends to a queue without a copy on the stack.

use std::collections::VecDeque;
use std::mem::ManuallyDrop;

/// [`VecDeque::push_back`] for a value that was made just now.
///
/// The compiler keeps a value on the stack while a panic could drop it, and growing a queue can panic. The copy from there
/// then stalls the CPU, which cannot forward several narrow stores to one wide load. Here a panic leaks the value.
#[inline(always)]
pub fn push_in_place<T>(queue: &mut VecDeque<T>, value: T) {
    let value = ManuallyDrop::new(value);
    if queue.len() == queue.capacity() {
        grow(queue);
    }
    assert!(queue.len() != queue.capacity(), "this lets the compiler omit the growth in `push_back`");
    queue.push_back(ManuallyDrop::into_inner(value));
}

#[cold]
#[inline(never)]
fn grow<T>(queue: &mut VecDeque<T>) {
    queue.reserve(1);
}
