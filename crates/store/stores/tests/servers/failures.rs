//! Stores that fail. Each failure must be named, and no listing or copy may pass as whole.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use ringway_stores::{Store, StoreError, StoreKind, Value};
use ringway_testkit::ports::free_port;
use ringway_testkit::wait::TIMEOUT;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::servers::{options, s3_kind};
use super::{listed, path, values};

fn store_at(address: SocketAddr, kind: StoreKind, timeout: Duration) -> Store {
    Store::new(options(address, kind, &std::env::temp_dir(), timeout))
}

fn with_command(command: &str) -> Store {
    store_at(([127, 0, 0, 1], free_port()).into(), StoreKind::Command(command.into()), TIMEOUT)
}

/// A store that gives each whole request the response that `respond` makes of its head.
async fn scripted(kind: StoreKind, respond: impl Fn(&str) -> String + Send + 'static) -> Store {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let store = store_at(listener.local_addr().unwrap(), kind, TIMEOUT);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            if let Ok(head) = read_request(&mut stream).await {
                let response = respond(&head);
                let _ = stream.write_all(response.as_bytes()).await;
            }
        }
    });
    store
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while stream.read_line(&mut head).await? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await?;
    Ok(head)
}

fn response(status: u16, headers: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} X\r\nconnection: close\r\n{headers}content-length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn member(href: &str, kind: &str) -> String {
    format!(
        "<response><href>{href}</href><propstat><prop><resourcetype>{kind}</resourcetype></prop></propstat></response>"
    )
}

/// A WebDAV store whose root has these members.
async fn with_members(members: String, end: &'static str) -> Store {
    let respond = move |head: &str| {
        let root = member("http://store.example/", "<collection/>");
        let rest =
            if head.contains("depth: 0") { "</multistatus>".to_owned() } else { format!("{members}{end}") };
        response(207, "", &format!("<multistatus xmlns='DAV:'>{root}{rest}"))
    };
    scripted(StoreKind::WebDav, respond).await
}

#[tokio::test]
async fn refused_write_names_its_cause_and_whether_it_may_follow() {
    for (status, words, may_follow) in [
        (401, "refuses the credentials", false),
        (403, "refuses the credentials", false),
        (507, "is full", false),
        (413, "PUT /value with 413", false),
        (504, "PUT /value with 504", true),
    ] {
        for kind in [StoreKind::WebDav, StoreKind::Command("true".into())] {
            let store = scripted(kind, move |_| response(status, "", "")).await;
            let error = store.write(&path("/value"), Value::of_bytes("v")).await.unwrap_err();
            assert!(error.to_string().contains(words), "{status}: {error}");
            assert_eq!(error.may_be_applied_later(), may_follow, "{status}");
        }
    }
}

#[tokio::test]
async fn write_may_follow_later_only_if_the_store_has_taken_a_connection() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let store = store_at(silent.local_addr().unwrap(), StoreKind::WebDav, Duration::from_millis(500));
    let error = store.write(&path("/value"), Value::of_bytes(vec![0; 32 << 20])).await.unwrap_err();
    assert!(error.may_be_applied_later(), "{error}");
    let error = with_command("true").delete(&path("/value")).await.unwrap_err();
    assert!(!error.may_be_applied_later(), "{error}");
}

#[tokio::test]
async fn copy_that_the_store_alters_fails() {
    for (stored, what) in [
        (response(200, "content-type: text/csv\r\n", "1;2"), "bytes"),
        (response(200, "content-type: text/plain\r\n", "1,2"), "content-type"),
        (response(404, "", ""), "path"),
    ] {
        let respond =
            move |head: &str| if head.starts_with("PUT") { response(201, "", "") } else { stored.clone() };
        let store = scripted(StoreKind::Command("true".into()), respond).await;
        let mut value = Value::of_bytes("1,2");
        value.headers.insert("content-type", "text/csv".parse().unwrap());
        let error = store.write(&path("/value"), value).await.unwrap_err();
        assert_eq!(error.to_string(), format!("the store has altered the {what} of /value"));
    }
}

#[tokio::test]
async fn value_that_breaks_off_or_has_another_length_is_no_copy() {
    let half = || Ok(Bytes::from("12"));
    for chunks in
        [vec![half()], vec![half(), Err(io::ErrorKind::ConnectionReset.into())], vec![half(), half(), half()]]
    {
        let store = scripted(StoreKind::Command("true".into()), |_| response(200, "", "1212")).await;
        let value = Value { length: 4, chunks: stream::iter(chunks).boxed(), ..Value::of_bytes("") };
        let error = store.write(&path("/value"), value).await.unwrap_err();
        assert!(matches!(error, StoreError::Incomplete(..)), "{error}");
    }
}

#[tokio::test]
async fn webdav_listing_takes_urls_and_entities_and_fails_without_its_end() {
    let members = member("http://store.example/a&amp;b", "") + &member("\n /c&#32;d%25 \n", "");
    let store = with_members(members.clone(), "</multistatus>").await;
    assert_eq!(listed(&store, "/").await.unwrap(), ["/", "/a&b", "/c d%"].map(path));
    let error = listed(&with_members(members, "").await, "/").await.unwrap_err();
    assert!(matches!(error, StoreError::Listing(_)), "{error}");
    for status in [200, 404, 405, 500] {
        let store = scripted(StoreKind::WebDav, move |_| response(status, "", "<html></html>")).await;
        assert!(listed(&store, "/").await.is_err(), "{status}");
    }
}

#[tokio::test]
async fn redirect_to_the_final_slash_names_a_collection() {
    let respond = |head: &str| match head.starts_with("PROPFIND /a/ ") {
        true => response(207, "", &format!("<multistatus>{}</multistatus>", member("/a/", "<collection/>"))),
        false => response(301, "location: /a/\r\n", ""),
    };
    assert_eq!(
        scripted(StoreKind::WebDav, respond).await.find(&path("/a")).await.unwrap(),
        Some(path("/a/"))
    );
}

#[tokio::test]
async fn s3_listing_fails_if_a_page_leads_nowhere() {
    for page in [
        "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
        "<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>same</NextContinuationToken></ListBucketResult>",
        "<ListBucketResult><Contents><Key>a</Key></Contents>",
        "<html></html>",
    ] {
        let respond = move |head: &str| response(200, "", if head.starts_with("HEAD") { "" } else { page });
        let error = listed(&scripted(s3_kind("secret"), respond).await, "/files").await.unwrap_err();
        assert!(matches!(error, StoreError::Listing(_)), "{page}: {error}");
    }
}

#[tokio::test]
async fn s3_listing_fails_if_the_credentials_lack_rights_to_some_buckets() {
    let respond = |head: &str| match head.starts_with("GET /?") {
        true => response(200, "", "<ListAllMyBucketsResult><Buckets></Buckets></ListAllMyBucketsResult>"),
        false => response(403, "", ""),
    };
    let error = listed(&scripted(s3_kind("secret"), respond).await, "/").await.unwrap_err();
    assert!(error.to_string().contains("rights to all buckets"), "{error}");
}

#[tokio::test]
async fn webdav_read_fails_for_a_property_that_a_client_has_set() {
    for (property, is_copyable) in [
        ("<getetag>1</getetag><supportedlock><lockentry/></supportedlock>", true),
        ("<a:executable xmlns:a='http://apache.org/dav/props/'>F</a:executable>", true),
        ("<z:author xmlns:z='urn:example'>A</z:author>", false),
        ("<starred xmlns=''/>", false),
    ] {
        let respond = move |head: &str| {
            let resource = member("/a", "").replace("</prop>", &format!("{property}</prop>"));
            match head.starts_with("PROPFIND") {
                true => response(207, "", &format!("<multistatus xmlns='DAV:'>{resource}</multistatus>")),
                false => response(200, "", "v"),
            }
        };
        let result = scripted(StoreKind::WebDav, respond).await.read(&path("/a")).await;
        let expected =
            if is_copyable { None } else { Some("no copy can carry the properties of /a".to_owned()) };
        assert_eq!(result.err().map(|error| error.to_string()), expected, "{property}");
    }
}

#[tokio::test]
async fn s3_read_fails_for_a_grant_to_anyone_but_the_owners() {
    for (grantee, is_copyable) in [
        ("<ID>writer</ID><DisplayName>W</DisplayName>", true),
        ("<ID>bucket-owner</ID>", true),
        ("<ID>guest</ID>", false),
        ("<URI>http://acs.amazonaws.com/groups/global/AllUsers</URI>", false),
    ] {
        let respond = move |head: &str| {
            let owner = if head.starts_with("GET /files/a?") { "writer" } else { "bucket-owner" };
            let grants =
                format!("<AccessControlList><Grant><Grantee>{grantee}</Grantee></Grant></AccessControlList>");
            let acl =
                format!("<AccessControlPolicy><Owner><ID>{owner}</ID></Owner>{grants}</AccessControlPolicy>");
            response(200, "", if head.contains("acl=") { &acl } else { "v" })
        };
        let result = scripted(s3_kind("secret"), respond).await.read(&path("/files/a")).await;
        let expected =
            if is_copyable { None } else { Some("no copy can carry the ACL of /files/a".to_owned()) };
        assert_eq!(result.err().map(|error| error.to_string()), expected, "{grantee}");
    }
}

#[tokio::test]
async fn s3_copy_has_the_checksum_of_a_whole_object_and_not_that_of_its_parts() {
    for (checksum, is_kept) in [("a2R7hA==", true), ("a2R7hA==-3", false)] {
        let respond = move |head: &str| match head.starts_with("PUT") {
            true if head.contains("x-amz-checksum-crc32") == is_kept => response(200, "", ""),
            true => response(400, "", ""),
            false => response(200, &format!("etag: e\r\nx-amz-checksum-crc32: {checksum}\r\n"), "v"),
        };
        let store = scripted(s3_kind("secret"), respond).await;
        let value = store.read(&path("/files/a")).await.unwrap().unwrap();
        store.write(&path("/files/b"), value).await.unwrap();
    }
}

#[tokio::test]
async fn command_must_succeed_and_print_the_marker() {
    let marker = "echo ringway-marker/.id";
    let store = with_command(&format!("{marker}; printf './d/a\\n\\nd/\\n/d/b c\\nd/last'"));
    assert_eq!(values(&store, "/").await, ["/d/a", "/d/b c", "/d/last"].map(path).into());
    for (command, words) in [
        (format!("{marker}; exit 3"), "exit status: 3"),
        ("echo /srv/data/ringway-marker/.id".to_owned(), "has not printed /ringway-marker/.id"),
        (format!("{marker}; head -c 9999 /dev/zero"), "a line of 4096 bytes or more"),
    ] {
        let error = listed(&with_command(&command), "/").await.unwrap_err();
        assert!(error.to_string().contains(words), "{command}: {error}");
    }
}
