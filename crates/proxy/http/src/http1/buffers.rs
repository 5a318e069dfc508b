//! Buffers, and a pool of header maps for each thread.

use std::cell::RefCell;

use http::HeaderMap;

pub use ringway_net::buffers::*;

/// Maximum number of pooled header maps per thread.
const HEADER_MAPS_MAX: usize = 256;
/// A header map with a larger capacity does not return to the pool.
const HEADER_MAP_FIELDS_MAX: usize = 128;

thread_local! {
    static HEADER_MAPS: RefCell<Vec<HeaderMap>> = const { RefCell::new(Vec::new()) };
}

/// An empty header map, with capacity if the pool has one.
pub(crate) fn take_headers() -> HeaderMap {
    HEADER_MAPS.try_with(|pool| pool.borrow_mut().pop()).ok().flatten().unwrap_or_default()
}

/// Takes a header map's memory out of a finished message and puts it into the pool for `take_headers`.
///
/// *Cost*: one load if the map has no memory.
#[inline(always)]
pub fn recycle_headers(headers: &mut HeaderMap) {
    if (1..=HEADER_MAP_FIELDS_MAX).contains(&headers.capacity()) {
        return_to_pool(headers);
    }
}

fn return_to_pool(headers: &mut HeaderMap) {
    let mut headers = std::mem::take(headers);
    headers.clear();
    let _ = HEADER_MAPS.try_with(|pool| {
        let mut pool = pool.borrow_mut();
        if pool.len() < HEADER_MAPS_MAX {
            pool.push(headers);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recycled_header_maps_are_empty() {
        HEADER_MAPS.with(|pool| pool.borrow_mut().clear());
        recycle_headers(&mut HeaderMap::new());
        assert_eq!(take_headers().capacity(), 0, "no memory to keep");
        let mut headers = HeaderMap::with_capacity(8);
        headers.insert("x", http::HeaderValue::from_static("1"));
        headers.append("x", http::HeaderValue::from_static("2"));
        recycle_headers(&mut headers);
        assert_eq!(headers.capacity(), 0);
        let again = take_headers();
        assert!(again.is_empty() && again.capacity() >= 8);
        recycle_headers(&mut HeaderMap::with_capacity(4 * HEADER_MAP_FIELDS_MAX));
        assert_eq!(take_headers().capacity(), 0, "too large to keep");
    }
}
