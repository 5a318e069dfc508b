//! The names of S3 objects that stores confuse. This module opens no socket.

use ringway_store_moves::{Access, Path};

/// The path without empty segments, which MinIO and SeaweedFS take for the same object.
pub(crate) fn canonical(path: &[u8]) -> Vec<u8> {
    let mut bytes = path.to_vec();
    bytes.dedup_by(|byte, before| *byte == b'/' && *before == b'/');
    bytes
}

/// Adds the names under which a listing may show the written objects. A copy under such a name could follow a later write.
pub(crate) fn with_aliases(access: &Access) -> Access {
    let paths = written_paths(access);
    let aliases = paths.iter().filter(|path| path.windows(2).any(|pair| pair == b"//"));
    let aliases = Vec::from_iter(aliases.map(|path| Path::from(canonical(path))));
    if aliases.is_empty() { access.clone() } else { Access::WriteValues([paths, &aliases].concat()) }
}

/// Adds the bucket of the written objects, so that a move reads it again.
pub(crate) fn with_bucket(access: &Access) -> Access {
    let mut paths = written_paths(access).to_vec();
    let bucket = paths[0].split(|byte| *byte == b'/').nth(1).unwrap_or_default();
    paths.push([b"/", bucket].concat().into());
    Access::WriteValues(paths)
}

/// Whether a request writes an object above or below this canonical path.
pub(crate) fn nests_with(access: &Access, path: &[u8]) -> bool {
    let is_object = |path: &[u8]| path.iter().skip(1).any(|byte| *byte == b'/') && !path.ends_with(b"/");
    let is_below = |inner: &[u8], outer: &[u8]| {
        is_object(outer) && inner.strip_prefix(outer).is_some_and(|rest| rest.starts_with(b"/"))
    };
    written_paths(access).iter().any(|other| is_below(other, path) || is_below(path, other))
}

fn written_paths(access: &Access) -> &[Path] {
    match access {
        Access::WriteValue(path) => std::slice::from_ref(path),
        Access::WriteValues(paths) => paths,
        Access::Read | Access::WriteKey(_) | Access::Rename(..) => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &str) -> Access {
        with_aliases(&Access::WriteValue(path.as_bytes().into()))
    }

    #[test]
    fn write_with_empty_segments_notes_both_names() {
        let both = ["/b//a///c", "/b/a/c"].map(|path| path.as_bytes().into());
        assert_eq!(write("/b//a///c"), Access::WriteValues(both.into()));
        assert_eq!(write("/b/a/"), Access::WriteValue(b"/b/a/"[..].into()));
    }

    #[test]
    fn nested_write_notes_its_bucket_and_nests_with_no_further_object() {
        let access = with_bucket(&write("/b/a/c"));
        assert_eq!(access, Access::WriteValues(["/b/a/c", "/b"].map(|path| path.as_bytes().into()).into()));
        assert!(!nests_with(&access, b"/b/d"));
    }

    #[test]
    fn only_an_object_and_a_name_below_it_nest() {
        for (one, other, nests) in [
            ("/b/a", "/b/a/c/d", true),
            ("/b//a", "/b/a/", true),
            ("/b/a", "/b/a", false),
            ("/b/a", "/b/ab/c", false),
            ("/b/a/", "/b/a/c", false),
            ("/b", "/b/a", false),
        ] {
            assert_eq!(nests_with(&write(one), &canonical(other.as_bytes())), nests, "{one} {other}");
            assert_eq!(nests_with(&write(other), &canonical(one.as_bytes())), nests, "{other} {one}");
        }
    }
}
