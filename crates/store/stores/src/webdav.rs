//! A WebDAV server (RFC 4918). The path of a collection ends with `/`, and that of a value does not.

use std::path::Path;

use futures_util::TryStreamExt as _;
use http::header::{CONTENT_TYPE, DATE, LAST_MODIFIED};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use quick_xml::NsReader;
use quick_xml::events::Event;
use quick_xml::name::{Namespace, ResolveResult};
use tokio_util::io::StreamReader;

use crate::client::{Client, Head};
use crate::error::StoreError;
use crate::listing::Spool;
use crate::path::StorePath;
use crate::store::marker_path;
use crate::value::{Chunks, Upload, Value};

const ASK_KIND: &str =
    r#"<?xml version="1.0" encoding="utf-8"?><propfind xmlns="DAV:"><prop><resourcetype/></prop></propfind>"#;
const ASK_ALL: &str = r#"<?xml version="1.0" encoding="utf-8"?><propfind xmlns="DAV:"><allprop/></propfind>"#;
/// The namespaces of the properties that servers compute. A client has set any other property.
const LIVE_NAMESPACES: [&str; 2] = ["DAV:", "http://apache.org/dav/props/"];

/// What the store has under a name.
struct Resource {
    path: StorePath,
    has_dead_property: bool,
}

/// The response to a `PROPFIND`, which is read as it arrives.
struct Multistatus {
    reader: NsReader<StreamReader<Chunks, bytes::Bytes>>,
    buffer: Vec<u8>,
    /// An element so far is in none of the [`LIVE_NAMESPACES`].
    has_dead_property: bool,
}

/// Lists each collection with `Depth: 1`, because servers refuse `infinity`.
pub(crate) async fn list(client: &Client, within: &StorePath, spool: &mut Spool) -> Result<(), StoreError> {
    let Some(top) = find(client, within).await? else {
        // A store without a root has another one than its clients use.
        return if *within == StorePath::root() {
            Err(StoreError::of_listing("it has no `/`"))
        } else {
            Ok(())
        };
    };
    spool.push(&top).await?;
    while let Some(collection) = spool.next_container(StorePath::has_final_slash).await? {
        // A client may have deleted the collection meanwhile.
        let Some(mut members) = Multistatus::ask(client, &collection, "1", ASK_KIND).await? else { continue };
        while let Some(member) = members.next().await? {
            if !member.is_within(&collection) {
                return Err(StoreError::Listing(format!("it names {member} as a member of {collection}")));
            }
            if member != collection {
                spool.push(&member).await?;
            }
        }
    }
    Ok(())
}

/// nginx's module dav-ext does.
pub(crate) async fn hides_dot_names(client: &Client) -> Result<bool, StoreError> {
    let marker = marker_path();
    let collection = marker.collections().next().expect("the marker is in a collection");
    let members = Multistatus::ask(client, &collection, "1", ASK_KIND).await?;
    let mut members = members.ok_or_else(|| StoreError::of_listing("it has no marker"))?;
    while let Some(member) = members.next().await? {
        if member == marker {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A collection is no value, although some servers respond to its `GET` with a page.
pub(crate) async fn read(client: &Client, path: &StorePath) -> Result<Option<Value>, StoreError> {
    match examine(client, path, ASK_ALL).await? {
        Some(found) if found.path != *path => Ok(None),
        Some(found) if found.has_dead_property => Err(StoreError::Uncopyable(path.clone(), "properties")),
        Some(_) => get(client, path).await,
        None => Ok(None),
    }
}

/// Like [`read`], whatever properties the path has.
pub(crate) async fn fetch(client: &Client, path: &StorePath) -> Result<Option<Value>, StoreError> {
    if find(client, path).await?.as_ref() != Some(path) {
        return Ok(None);
    }
    get(client, path).await
}

async fn get(client: &Client, path: &StorePath) -> Result<Option<Value>, StoreError> {
    if path.has_final_slash() {
        return Ok(Some(Value::of_bytes("")));
    }
    let response = client.send(Head::new(Method::GET, path), "").await?.found().await?;
    response.map(|response| Value::of_response(path, response, |name| name == LAST_MODIFIED)).transpose()
}

/// Takes `Last-Modified` out of the value's headers, because only some servers keep it.
pub(crate) async fn write(
    client: &Client,
    path: &StorePath,
    headers: &mut HeaderMap,
    (upload, length): (&mut Upload, u64),
) -> Result<(), StoreError> {
    let modified = headers.remove(LAST_MODIFIED);
    create_collections(client, path).await?;
    if path.has_final_slash() {
        return Ok(());
    }
    let mut head = Head { headers: headers.clone(), ..Head::new(Method::PUT, path) };
    // nginx takes the time of the file from `Date`, and so keeps its `ETag`, too.
    head.headers.extend(modified.map(|time| (DATE, time)));
    client.upload(head, upload, length).await?.expect_success().await
}

/// A `DELETE` of a collection is recursive, with or without its final `/`. So it is sent only for one without values.
pub(crate) async fn delete(client: &Client, path: &StorePath, directory: &Path) -> Result<(), StoreError> {
    if find(client, path).await?.as_ref() != Some(path) {
        return Ok(());
    }
    if path.has_final_slash() {
        let mut spool = Spool::new(directory);
        list(client, path, &mut spool).await?;
        let mut members = spool.finish();
        while let Some(member) = members.next().await? {
            if !member.has_final_slash() {
                return Err(StoreError::NotEmpty(path.clone()));
            }
        }
    }
    client.send(Head::new(Method::DELETE, path), "").await?.expect_deletion().await
}

pub(crate) async fn create_collections(client: &Client, path: &StorePath) -> Result<(), StoreError> {
    let Some(innermost) = path.collections().last() else { return Ok(()) };
    if find(client, &innermost).await?.as_ref() == Some(&innermost) {
        return Ok(());
    }
    let _creation = client.lock_creation().await;
    for collection in path.collections() {
        let response = client.send(Head::new(method("MKCOL"), &collection), "").await?;
        // 405 says that the collection exists.
        if !response.status.is_success() && response.status != StatusCode::METHOD_NOT_ALLOWED {
            return Err(response.into_error());
        }
        response.bytes().await?;
    }
    Ok(())
}

/// What the store has under this name: its path ends with `/` exactly if it is a collection.
pub(crate) async fn find(client: &Client, path: &StorePath) -> Result<Option<StorePath>, StoreError> {
    Ok(examine(client, path, ASK_KIND).await?.map(|found| found.path))
}

async fn examine(
    client: &Client,
    path: &StorePath,
    question: &'static str,
) -> Result<Option<Resource>, StoreError> {
    let resources = match Multistatus::ask(client, path, "0", question).await {
        // A server may redirect to a collection's name with its final `/` (RFC 4918 §5.2), as Apache does.
        Err(StoreError::Status { status, .. }) if status.is_redirection() && !path.has_final_slash() => {
            Multistatus::ask(client, &path.with_final_slash(), "0", question).await?
        }
        result => result?,
    };
    let Some(mut resources) = resources else { return Ok(None) };
    let found = resources.next().await?;
    while resources.next().await?.is_some() {}
    match found {
        Some(found) if found.with_final_slash() == path.with_final_slash() => {
            Ok(Some(Resource { path: found, has_dead_property: resources.has_dead_property }))
        }
        _ => Err(StoreError::Listing(format!("its response about {path} names {found:?}"))),
    }
}

impl Multistatus {
    /// `None` if the store has no such path.
    async fn ask(
        client: &Client,
        path: &StorePath,
        depth: &'static str,
        question: &'static str,
    ) -> Result<Option<Self>, StoreError> {
        let mut head = Head::new(method("PROPFIND"), path);
        head.headers.insert("depth", HeaderValue::from_static(depth));
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
        let Some(response) = client.send(head, question).await?.found().await? else { return Ok(None) };
        if response.status != StatusCode::MULTI_STATUS {
            return Err(response.into_error());
        }
        let reader = NsReader::from_reader(StreamReader::new(response.body));
        Ok(Some(Self { reader, buffer: Vec::new(), has_dead_property: false }))
    }

    /// The path of the next `response`. A document without its end is an error, because it may lack members.
    async fn next(&mut self) -> Result<Option<StorePath>, StoreError> {
        let mut href = String::new();
        let mut is_in_href = false;
        let mut is_collection = false;
        loop {
            self.buffer.clear();
            let event = self.reader.read_resolved_event_into_async(&mut self.buffer).await;
            let (namespace, event) = event.map_err(StoreError::of_listing)?;
            if matches!(event, Event::Start(_) | Event::Empty(_)) {
                self.has_dead_property |= !matches!(namespace, ResolveResult::Bound(Namespace(name)) if LIVE_NAMESPACES.contains(&name));
            }
            match event {
                Event::Start(tag) | Event::Empty(tag) => match tag.local_name().into_inner() {
                    // Some servers put a second `href` into a `response`, for a lock's root.
                    "href" => is_in_href = href.is_empty(),
                    "collection" => is_collection = true,
                    _ => {}
                },
                Event::Text(text) if is_in_href => href.push_str(&text),
                Event::CData(text) if is_in_href => href.push_str(&text),
                Event::GeneralRef(name) if is_in_href => href.push_str(&format!("&{};", &*name)),
                Event::End(tag) => match tag.local_name().into_inner() {
                    "response" => return path_of(&href, is_collection).map(Some),
                    "multistatus" => return self.finish().await,
                    _ => is_in_href = false,
                },
                Event::Eof => return Err(StoreError::of_listing("its response to PROPFIND has no end")),
                _ => {}
            }
        }
    }

    /// Reads what follows the document, which frees the connection.
    async fn finish(&mut self) -> Result<Option<StorePath>, StoreError> {
        let chunks = self.reader.get_mut().get_mut();
        while chunks.try_next().await.map_err(StoreError::NoResponse)?.is_some() {}
        Ok(None)
    }
}

fn path_of(href: &str, is_collection: bool) -> Result<StorePath, StoreError> {
    let href = quick_xml::escape::unescape(href.trim()).map_err(StoreError::of_listing)?;
    let path = StorePath::from_reference(&href);
    if is_collection {
        return Ok(path.with_final_slash());
    }
    Ok(StorePath::new(path.as_bytes().strip_suffix(b"/").unwrap_or(path.as_bytes())))
}

fn method(name: &str) -> Method {
    name.parse().expect("a valid method")
}
