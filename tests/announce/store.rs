//! Real nginx servers under companions with `--store`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::{Companion, Group, Proxy, example, words};
use crate::support::{Client, encode};

pub(super) const BY_PATH: &str = "pools: { blobs: { gossip: GROUP } }
routes: [{ match: { path: '/{name...}' }, key: { path: name }, pool: blobs }]";

/// The companion `sNUMBER` of a WebDAV server, which does not run yet.
pub(super) fn webdav(group: &Group, number: usize, options: &str) -> Companion {
    let mut companion =
        group.companion(number, "blobs").with("--store webdav --port 0 --delete-after 0s").with(options);
    let module = std::env::split_paths(&std::env::var_os("PATH").unwrap())
        .map(|directory| directory.join("ngx_http_dav_ext_module.so"))
        .find(|path| path.exists())
        .expect("`cargo xtask test` installs nginx's module dav-ext");
    let text = fs::read_to_string(example("webdav/nginx.conf")).unwrap();
    let text = text.replace("${MODULE}", module.to_str().unwrap());
    let text = text.replace("${ADDRESS}", &format!("127.0.0.1:{}", companion.port));
    // Other servers create no missing collection.
    let text = text.replace("create_full_put_path on;", "").replace("DELETE MKCOL", "DELETE MKCOL MOVE");
    let prefix = group.path(&companion.name);
    fs::create_dir_all(prefix.join("data")).unwrap();
    fs::write(prefix.join("nginx.conf"), text).unwrap();
    companion.command = words(&format!("nginx -e stderr -c nginx.conf -p {}", prefix.display()));
    companion
}

/// The same server, listed by a command.
pub(super) fn listed_by_find(group: &Group, number: usize, options: &str) -> Companion {
    let mut companion = webdav(group, number, options);
    configure(group, number, "sendfile on;", "create_full_put_path on;");
    let at = companion.options.iter().position(|word| word == "webdav").unwrap();
    companion.options[at] = format!("cd s{number}/data && find . ! -type d");
    companion
}

/// Changes a server's file for its next start.
pub(super) fn configure(group: &Group, number: usize, from: &str, to: &str) {
    let file = group.path(&format!("s{number}/nginx.conf"));
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains(from), "no {from:?} in {text}");
    fs::write(file, text.replace(from, to)).unwrap();
}

/// Running founders, and a proxy at which their pool serves.
pub(super) fn founded(group: &Group, count: usize, options: &str, routes: &str) -> (Vec<Companion>, Proxy) {
    let founders = Vec::from_iter((1..=count).map(|number| format!("s{number}"))).join(",");
    let mut stores = Vec::from_iter(
        (1..=count).map(|number| webdav(group, number, options).with(&format!("--founders {founders}"))),
    );
    stores.iter_mut().for_each(|store| store.start(group));
    let proxy = group.proxy("p1", routes);
    proxy.wait_for_list(&founders.replace(',', " "));
    settle(&proxy);
    (stores, proxy)
}

pub(super) fn settle(proxy: &Proxy) {
    proxy.operate("status --wait --timeout 2m");
}

pub(super) fn data(group: &Group, number: usize) -> PathBuf {
    group.path(&format!("s{number}/data"))
}

/// The numbers of the stores that have each value.
pub(super) fn places(group: &Group) -> BTreeMap<String, Vec<usize>> {
    let mut places: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for number in 1..=4 {
        let root = data(group, number);
        for file in files(&root) {
            let path = file.strip_prefix(&root).unwrap().to_str().unwrap().to_owned();
            places.entry(path).or_default().push(number);
        }
    }
    places.remove("ringway-marker/.id");
    places
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

pub(super) fn url(proxy: &Proxy, path: &str) -> String {
    format!("{}/{}", proxy.url, Vec::from_iter(path.split('/').map(encode)).join("/"))
}

/// Writes each path with itself as its value.
pub(super) fn fill(proxy: &Proxy, paths: &[String]) {
    let client = Client::new();
    for path in paths {
        let response = client.put(&url(proxy, path), path.as_bytes());
        assert_eq!(response.status, 201, "{path}: {}", response.text());
    }
}

#[track_caller]
pub(super) fn assert_served(proxy: &Proxy, paths: &[String]) {
    let client = Client::new();
    for path in paths {
        assert_eq!(&client.get(&url(proxy, path)).text(), path);
    }
}

pub(super) fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("value-{number}")).collect()
}
