//! Writes the container image as a tar archive in the OCI image layout. It has one layer and no base image.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use super::{Release, VERSION, copy, sha256, sorted_files};
use crate::package::{compress, write};

/// Mozilla's certificate authorities. The bundle in `/etc/ssl` would also have the private ones of the builder.
pub(super) const AUTHORITIES: &str = "/usr/share/ca-certificates/mozilla";
/// The user and the group. A number, because Kubernetes cannot tell whether a name is root.
const USER: &str = "10001";
const HOME: &str = "var/lib/ringway";
const MEDIA_TYPE: &str = "application/vnd.oci.image";
const ARCHIVE_BYTES_MAX: u64 = 20_000_000;

pub(super) fn write_archive(release: &Release) -> Result<()> {
    let (layout, tar) = (release.staging.join("image"), release.staging.join("layer"));
    write_layer(release, &tar)?;
    let config = Blob::of_text(&layout, "config.v1+json", &config(release, &sha256(&tar)?))?;
    compress(&tar)?;
    let layer = Blob::of_file(&layout, "layer.v1.tar+gzip", &tar.with_extension("gz"))?;
    let manifest = format!(
        r#"{{"schemaVersion":2,"mediaType":"{MEDIA_TYPE}.manifest.v1+json","config":{{{}}},"layers":[{{{}}}]}}"#,
        config.descriptor, layer.descriptor
    );
    let manifest = Blob::of_text(&layout, "manifest.v1+json", &manifest)?.descriptor;

    let name = format!("{}:{VERSION}", release.image());
    let names =
        format!(r#""io.containerd.image.name":"{name}","org.opencontainers.image.ref.name":"{name}""#);
    let index = format!(r#"{{"schemaVersion":2,"manifests":[{{{manifest},"annotations":{{{names}}}}}]}}"#);
    write(&layout.join("index.json"), &index)?;
    write(&layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
    // Without containerd, `docker load` reads this file in place of the index.
    let for_docker =
        format!(r#"[{{"Config":"{}","RepoTags":["{name}"],"Layers":["{}"]}}]"#, config.path, layer.path);
    write(&layout.join("manifest.json"), &for_docker)?;

    let archive = release.file("oci.tar");
    release.append(&archive, &layout, &["oci-layout", "index.json", "manifest.json", "blobs"])?;
    let bytes = archive.metadata()?.len();
    ensure!(bytes <= ARCHIVE_BYTES_MAX, "the image has {bytes} bytes, more than {ARCHIVE_BYTES_MAX}");
    Ok(())
}

fn write_layer(release: &Release, tar: &Path) -> Result<()> {
    let root = release.staging.join("root");
    copy(release.program(), &root.join("usr/bin"))?;
    release.copy_inventory(&root.join("usr/share/doc/ringway"))?;
    let authorities: Result<Vec<_>, _> =
        sorted_files(Path::new(AUTHORITIES))?.iter().map(fs::read_to_string).collect();
    write(&root.join("etc/ssl/certs/ca-certificates.crt"), &authorities?.join("\n"))?;
    write(&root.join("etc/passwd"), &format!("root:x:0:0::/:\nringway:x:{USER}:{USER}::/{HOME}:\n"))?;
    write(&root.join("etc/group"), &format!("root:x:0:\nringway:x:{USER}:\n"))?;
    fs::create_dir_all(root.join(HOME))?;
    fs::create_dir_all(root.join("tmp"))?;
    release.append(tar, &root, &["--exclude", HOME, "etc", "usr", "var"])?;
    release.append(tar, &root, &["--owner", USER, "--group", USER, HOME])?;
    release.append(tar, &root, &["--mode=1777", "tmp"])
}

/// `diff_id` is the checksum of the layer before compression.
fn config(release: &Release, diff_id: &str) -> String {
    let Release { architecture, commit, commit_time, .. } = release;
    let source = release.repository.as_ref().map(|path| format!("https://github.com/{path}"));
    let labels = [
        ("title", "ringway"),
        ("description", "Reverse proxy for services that keep state by key"),
        ("version", VERSION),
        ("revision", commit),
        ("created", commit_time),
        ("licenses", env!("CARGO_PKG_LICENSE")),
    ];
    let labels = labels.into_iter().chain(source.as_deref().map(|url| ("source", url)));
    let labels: Vec<_> =
        labels.map(|(key, value)| format!(r#""org.opencontainers.image.{key}": "{value}""#)).collect();
    format!(
        r#"{{
  "created": "{commit_time}",
  "architecture": "{architecture}",
  "os": "linux",
  "config": {{
    "User": "{USER}:{USER}",
    "Env": ["PATH=/usr/bin", "STATE_DIRECTORY=/{HOME}"],
    "WorkingDir": "/{HOME}",
    "Entrypoint": ["/usr/bin/ringway"],
    "Cmd": ["--help"],
    "Labels": {{ {} }}
  }},
  "rootfs": {{ "type": "layers", "diff_ids": ["sha256:{diff_id}"] }},
  "history": [{{ "created": "{commit_time}", "created_by": "cargo xtask release" }}]
}}"#,
        labels.join(", ")
    )
}

/// A file of the layout whose name is its checksum.
struct Blob {
    path: String,
    /// The JSON fields by which other files refer to it.
    descriptor: String,
}

impl Blob {
    fn of_text(layout: &Path, kind: &str, text: &str) -> Result<Self> {
        let file = layout.join(kind);
        write(&file, text)?;
        Self::of_file(layout, kind, &file)
    }

    /// Moves the file into the layout.
    fn of_file(layout: &Path, kind: &str, file: &Path) -> Result<Self> {
        let (digest, size) = (sha256(file)?, file.metadata()?.len());
        let path = format!("blobs/sha256/{digest}");
        fs::create_dir_all(layout.join("blobs/sha256"))?;
        fs::rename(file, layout.join(&path))?;
        let descriptor =
            format!(r#""mediaType":"{MEDIA_TYPE}.{kind}","digest":"sha256:{digest}","size":{size}"#);
        Ok(Self { path, descriptor })
    }
}
