//! What a client's request does at the store. This module opens no socket.
//!
//! *Invariant*: an accepted request changes nothing but the path or the key in its [`Access`], and makes nothing that a move
//! would leave behind.

use std::borrow::Cow;

use http::{HeaderName, Method, StatusCode, header};
use percent_encoding::percent_decode;
use ringway_store_moves::{Access, Key};
use ringway_stores::{MARKER_DIRECTORY, StoreKind, keys_of_batch_delete};
use ringway_topology::{KeyHasher, Partition};

use crate::key::{KeyRule, PathKey};
use crate::object_names;

/// The `User-Agent` of a proxy's health checks.
const HEALTH_CHECK: &[u8] = b"ringway-health-check";

/// The headers by which a write gives an object something that no copy carries.
const S3_SETTING_HEADERS: [&str; 10] = [
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
    // MinIO unpacks the body into objects whose names no move learns.
    "x-amz-meta-snowball-auto-extract",
    "x-amz-object-lock-legal-hold",
    "x-amz-object-lock-mode",
    "x-amz-server-side-encryption-customer-key",
    "x-amz-tagging",
];

const ABOVE_KEYS: Refusal = not_implemented("this directory has several keys, which are at different stores");
const OTHER_KEY: Refusal =
    not_implemented("source and destination have different keys, which are at different stores");

/// How the paths of a store are read.
#[derive(Debug, Clone)]
pub(crate) struct PathRules {
    pub(crate) dialect: Dialect,
    key: KeyRule,
    hasher: KeyHasher,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    WebDav { hides_dot_names: bool },
    S3,
    Plain,
}

/// The head of a request. `field` returns all values of a header.
pub(crate) struct RequestHead<'r, F> {
    pub(crate) method: &'r Method,
    pub(crate) path: &'r str,
    pub(crate) query: &'r str,
    pub(crate) field: F,
    /// The store has a collection under this name, although the path has no final `/`.
    pub(crate) is_collection: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Plan {
    /// The owner of the key gets the request.
    Keyed(KeyedRequest),
    /// The request asks about the server, so the own store gets it.
    OwnStore,
    /// A collection above the keys exists wherever a value needs it, so its creation succeeds at once.
    Created,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyedRequest {
    pub(crate) partition: Partition,
    pub(crate) access: Access,
    pub(crate) preparation: Preparation,
    /// The canonical path of the S3 object that the request may create. Another object may lie above or below it.
    pub(crate) new_object: Option<Vec<u8>>,
    /// The store has such another object.
    pub(crate) is_nested: bool,
}

/// What the owner does besides passing the request on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Preparation {
    None,
    /// Ask whether the path is a collection. If so, plan again.
    ExamineCollection,
    /// Like [`Self::ExamineCollection`], but such a collection would lie above the keys, so any store may have it.
    ExamineCollectionOfPool,
    /// Create this collection, which lies above the keys.
    CreateCollection(Vec<u8>),
    /// The body names the objects that the request deletes: [`access_of_batch_delete`].
    ReadBatchDelete,
    /// The request belongs to a multipart upload of S3.
    Upload(UploadStep),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadStep {
    Begin,
    Part,
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) cause: &'static str,
}

pub(crate) const fn not_implemented(cause: &'static str) -> Refusal {
    Refusal { status: StatusCode::NOT_IMPLEMENTED, cause }
}

impl Dialect {
    pub(crate) fn of(kind: &StoreKind, hides_dot_names: bool) -> Self {
        match kind {
            StoreKind::WebDav => Self::WebDav { hides_dot_names },
            StoreKind::S3(_) => Self::S3,
            StoreKind::Command(_) => Self::Plain,
        }
    }
}

impl PathRules {
    pub(crate) fn new(dialect: Dialect, key: KeyRule) -> Self {
        Self { dialect, key, hasher: KeyHasher::new(&ringway_control::stores::settings()) }
    }

    /// What all stores of a pool must agree on. A store must be able to list every path that another one takes.
    ///
    /// *Invariant*: ledgers have this text, so it never changes.
    pub(crate) fn terms(&self) -> String {
        let kind = match self.dialect {
            Dialect::WebDav { hides_dot_names: true } => "WebDAV without dot names",
            Dialect::WebDav { hides_dot_names: false } => "WebDAV",
            Dialect::S3 => "S3",
            Dialect::Plain => "a command",
        };
        format!("{} ({kind})", self.key)
    }

    /// The key of a decoded path, with its partition.
    pub(crate) fn locate<'p>(&self, path: &'p [u8]) -> Option<(Partition, PathKey<'p>)> {
        let key = self.key.key_of(path)?;
        Some((self.hasher.partition_of(self.hasher.hash(key.hashed)), key))
    }

    /// The path of the bucket or collection that has all paths of a key.
    pub(crate) fn container_of(&self, key: PathKey<'_>, path: &[u8]) -> Option<Vec<u8>> {
        match self.dialect {
            Dialect::S3 => Some(key.root.to_vec()),
            Dialect::WebDav { .. } if path.len() > key.root.len() => Some([key.root, b"/"].concat()),
            Dialect::WebDav { .. } | Dialect::Plain => None,
        }
    }

    /// Whether a path is that of a bucket or a collection.
    pub(crate) fn is_container(&self, path: &[u8]) -> bool {
        match self.dialect {
            Dialect::S3 => !path[1..].contains(&b'/'),
            Dialect::WebDav { .. } | Dialect::Plain => path.ends_with(b"/"),
        }
    }

    pub(crate) fn plan<'r, F, V>(&self, head: &RequestHead<'r, F>) -> Result<Plan, Refusal>
    where
        F: Fn(HeaderName) -> V,
        V: Iterator<Item = &'r [u8]>,
    {
        if head.path == "*" {
            return Ok(Plan::OwnStore);
        }
        let mut path = self.decode(head.path.as_bytes())?;
        let is_read = head.method.is_safe() || ["PROPFIND", "REPORT"].contains(&head.method.as_str());
        let is_health_check = is_read && (head.field)(header::USER_AGENT).any(|agent| agent == HEALTH_CHECK);
        if is_health_check || head.method == Method::OPTIONS && self.dialect != Dialect::S3 {
            return Ok(Plan::OwnStore);
        }
        let is_creation = head.method.as_str() == "MKCOL";
        if (head.is_collection || is_creation) && !path.ends_with(b"/") {
            path.to_mut().push(b'/');
        }
        if !is_read {
            self.check_listed(&path)?;
        }
        if self.dialect == Dialect::Plain && (is_creation || head.method.as_str() == "PROPFIND") {
            return Err(not_implemented(
                "the store's command lists no collections, so no move could carry them",
            ));
        }
        let Some((partition, key)) = self.locate(&path) else {
            return if is_creation && self.dialect != Dialect::S3 {
                Ok(Plan::Created)
            } else {
                Err(ABOVE_KEYS)
            };
        };
        let (access, preparation) = match self.dialect {
            Dialect::S3 if is_read => (Access::Read, Preparation::None),
            Dialect::S3 => plan_s3_write(head, &path, key)?,
            Dialect::WebDav { .. } | Dialect::Plain => {
                let access = if is_read { Access::Read } else { self.access_of_write(head, &path, key)? };
                (access, self.preparation(head, &path, key))
            }
        };
        let is_step_of_upload =
            matches!(preparation, Preparation::Upload(UploadStep::Part | UploadStep::End));
        let creates_object = self.dialect == Dialect::S3
            && matches!(access, Access::WriteValue(_))
            && head.method != Method::DELETE
            && !is_step_of_upload;
        let new_object = creates_object.then(|| object_names::canonical(&path));
        Ok(Plan::Keyed(KeyedRequest { partition, access, preparation, new_object, is_nested: false }))
    }

    /// Refuses a path that the store may take for another one, because that one may have another owner.
    fn decode<'p>(&self, encoded: &'p [u8]) -> Result<Cow<'p, [u8]>, Refusal> {
        let path = Cow::from(percent_decode(encoded));
        let is_ambiguous = |segment: &[u8]| match segment {
            b"." | b".." => true,
            // S3 has such keys. They cannot leave their bucket.
            b"" => self.dialect != Dialect::S3,
            _ => segment.contains(&0),
        };
        let inner = path.strip_suffix(b"/").unwrap_or(&path);
        let mut segments = inner.split(|byte| *byte == b'/').skip(1);
        if !path.starts_with(b"/") || path.starts_with(b"//") || segments.clone().any(is_ambiguous) {
            let cause = "the path has an empty segment, a dot segment or a NUL";
            return Err(Refusal { status: StatusCode::BAD_REQUEST, cause });
        }
        // Some file systems ignore case.
        if segments.next().is_some_and(|first| first.eq_ignore_ascii_case(MARKER_DIRECTORY.as_bytes())) {
            return Err(Refusal {
                status: StatusCode::FORBIDDEN,
                cause: "this path is reserved for ringway",
            });
        }
        Ok(path)
    }

    /// Refuses to make a name that no move would find.
    fn check_listed(&self, path: &[u8]) -> Result<(), Refusal> {
        let directories = || {
            let mut segments = path.split(|byte| *byte == b'/');
            segments.next_back();
            segments.skip(2)
        };
        match self.dialect {
            Dialect::WebDav { hides_dot_names: true } if path.windows(2).any(|pair| pair == b"/.") => Err(
                not_implemented("the store lists no name that begins with a dot, so no move could carry it"),
            ),
            Dialect::WebDav { .. }
                if path.split(|byte| *byte == b'/').any(|name| name.starts_with(b".davfs.tmp")) =>
            {
                Err(not_implemented(
                    "Apache lists no name that begins with `.davfs.tmp`, so no move could carry it",
                ))
            }
            Dialect::Plain if path.contains(&b'\n') => Err(not_implemented(
                "the store's command cannot list a name with a line end, so no move could carry it",
            )),
            Dialect::S3 if directories().any(|name| name == b".uploads" || name.ends_with(b".versions")) => {
                Err(not_implemented(
                    "SeaweedFS lists no directory `.uploads` or `*.versions`, so no move could carry it",
                ))
            }
            _ => Ok(()),
        }
    }

    fn access_of_write<'r, F, V>(
        &self,
        head: &RequestHead<'r, F>,
        path: &[u8],
        key: PathKey<'_>,
    ) -> Result<Access, Refusal>
    where
        F: Fn(HeaderName) -> V,
        V: Iterator<Item = &'r [u8]>,
    {
        let tree = |path: &[u8]| Key::from(path.strip_suffix(b"/").unwrap_or(path));
        let mut destinations = Vec::new();
        for destination in (head.field)(HeaderName::from_static("destination")) {
            let destination = self.decode(path_of_url(destination))?;
            self.check_listed(&destination)?;
            if self.key.key_of(&destination) != Some(key) {
                return Err(OTHER_KEY);
            }
            destinations.push(tree(&destination));
        }
        Ok(match (head.method.as_str(), &destinations[..]) {
            ("LOCK" | "PROPPATCH", _) => {
                return Err(not_implemented("no move could carry a lock or a property"));
            }
            ("DELETE", _) if path.ends_with(b"/") => Access::WriteKey(tree(path)),
            ("PUT" | "MKCOL" | "DELETE", _) => Access::WriteValue(path.into()),
            _ if !key.has_subpaths => Access::WriteValue(path.into()),
            ("COPY", [destination]) => Access::WriteKey(destination.clone()),
            ("MOVE", [destination]) => Access::Rename(tree(path), destination.clone()),
            _ => Access::WriteKey(key.root.into()),
        })
    }

    fn preparation<'r, F, V>(&self, head: &RequestHead<'r, F>, path: &[u8], key: PathKey<'_>) -> Preparation
    where
        F: Fn(HeaderName) -> V,
        V: Iterator<Item = &'r [u8]>,
    {
        if !matches!(self.dialect, Dialect::WebDav { .. }) {
            return Preparation::None;
        }
        let has_members = || !(head.field)(HeaderName::from_static("depth")).eq([b"0"]);
        match head.method.as_str() {
            "DELETE" if !key.has_subpaths => Preparation::ExamineCollectionOfPool,
            "DELETE" if !path.ends_with(b"/") => Preparation::ExamineCollection,
            "PROPFIND" if !key.has_subpaths && has_members() => Preparation::ExamineCollectionOfPool,
            "PUT" | "MKCOL" => match key.root.iter().rposition(|byte| *byte == b'/') {
                Some(0) | None => Preparation::None,
                Some(end) => Preparation::CreateCollection(key.root[..=end].to_vec()),
            },
            _ => Preparation::None,
        }
    }
}

fn plan_s3_write<'r, F, V>(
    head: &RequestHead<'r, F>,
    path: &[u8],
    bucket: PathKey<'_>,
) -> Result<(Access, Preparation), Refusal>
where
    F: Fn(HeaderName) -> V,
    V: Iterator<Item = &'r [u8]>,
{
    let parameters = || head.query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let has = |name: &str| parameters().any(|(own, _)| own == name);
    // A presigned request may have its headers in the query.
    let values = |name: &'static str| {
        let in_query = parameters().filter(move |(own, _)| own.eq_ignore_ascii_case(name));
        (head.field)(HeaderName::from_static(name)).chain(in_query.map(|(_, value)| value.as_bytes()))
    };
    for source in values("x-amz-copy-source") {
        let source = Cow::from(percent_decode(source));
        let mut segments = source.strip_prefix(b"/").unwrap_or(&source).split(|byte| *byte == b'/');
        if segments.next() != Some(bucket.hashed) || segments.any(|segment| segment == b"..") {
            return Err(OTHER_KEY);
        }
    }
    let is_private = |acl: &[u8]| acl == b"private" || acl == b"bucket-owner-full-control";
    // Each setting of a bucket or an object is a parameter without a value, such as `?versioning`.
    let is_setting = |(name, value): (&str, &str)| {
        value.is_empty() && !name.is_empty() && !name.to_ascii_lowercase().starts_with("x-amz-")
    };
    if (head.method == Method::PUT && parameters().any(is_setting))
        || !values("x-amz-acl").all(is_private)
        || values("x-amz-bucket-object-lock-enabled").any(|value| value.eq_ignore_ascii_case(b"true"))
        || S3_SETTING_HEADERS.into_iter().flat_map(values).any(|value| !value.is_empty())
    {
        return Err(not_implemented(
            "no move could carry this setting, such as an ACL, tags, versions, a lock, a policy or a client's own key",
        ));
    }
    if path.len() <= bucket.root.len() + 1 {
        let is_one_value = head.method == Method::PUT;
        let access = if is_one_value { Access::WriteValue } else { Access::WriteKey };
        let is_batch_delete = head.method == Method::POST && has("delete");
        if head.method == Method::POST && !is_batch_delete {
            return Err(not_implemented(
                "a form hides the name of its object from a move; use a presigned PUT",
            ));
        }
        let preparation = if is_batch_delete { Preparation::ReadBatchDelete } else { Preparation::None };
        return Ok((access(bucket.root.into()), preparation));
    }
    // MinIO then deletes all objects below the path.
    if head.method == Method::DELETE && values("x-minio-force-delete").next().is_some() {
        return Ok((Access::WriteKey(bucket.root.into()), Preparation::None));
    }
    let preparation = match *head.method {
        Method::POST if has("uploads") => Preparation::Upload(UploadStep::Begin),
        Method::PUT if has("uploadId") => Preparation::Upload(UploadStep::Part),
        _ if has("uploadId") => Preparation::Upload(UploadStep::End),
        _ => Preparation::None,
    };
    Ok((Access::WriteValue(path.into()), preparation))
}

/// Narrows a write of a bucket to the objects in its body. Otherwise each batch would make a move copy the bucket again.
pub(crate) fn access_of_batch_delete(bucket: &[u8], body: &[u8]) -> Result<Access, Refusal> {
    let malformed = Refusal { status: StatusCode::BAD_REQUEST, cause: "the body is no list of objects" };
    let keys = keys_of_batch_delete(body).ok_or(malformed)?;
    // A store may take such a key for another one, as the companion's own requests could not.
    if keys.iter().any(|key| key.is_empty() || key.split('/').any(|segment| [".", ".."].contains(&segment))) {
        return Ok(Access::WriteKey(bucket.into()));
    }
    Ok(Access::WriteValues(keys.iter().map(|key| [bucket, b"/", key.as_bytes()].concat().into()).collect()))
}

/// The path in a URL, or in a target, without the query.
fn path_of_url(url: &[u8]) -> &[u8] {
    let url = url.split(|byte| matches!(byte, b'?' | b'#')).next().unwrap_or_default();
    if url.starts_with(b"/") {
        return url;
    }
    let mut slashes = url.iter().enumerate().filter(|(_, byte)| **byte == b'/');
    slashes.nth(2).map_or(b"/", |(at, _)| &url[at..])
}

#[cfg(test)]
mod tests;
