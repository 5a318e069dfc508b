//! What a release contains of other projects: a list for vulnerability scanners, and the texts of the licences.

use std::fmt::Write as _;
use std::fs;

use anyhow::{Context, Result};

use super::VERSION;
use crate::dependencies::{self, Dependency};
use crate::run::{self, root};
use crate::shipped;

const OWN_LICENCE: &str = env!("CARGO_PKG_LICENSE");
const RUST_LICENCE: &str = "MIT OR Apache-2.0";
/// The builder's packages of which the program or the image contains parts: the name, the licence, and its file in
/// `/usr/share/common-licenses`.
const SYSTEM_PACKAGES: [(&str, &str, &str); 2] =
    [("libc6", "LGPL-2.1-or-later", "LGPL-2.1"), ("ca-certificates", "MPL-2.0", "MPL-2.0")];

/// The software bill of materials, as CycloneDX.
pub(super) fn cyclonedx(time: &str) -> Result<String> {
    let library = |source, dependency| component("library", source, &dependency);
    let dependency = |name: &str, version, licence: &str| Dependency {
        name: name.into(),
        version,
        licence: licence.into(),
    };
    let system = format!("deb/{}", distribution()?);
    let mut components =
        vec![library("generic", dependency("rust-std", shipped::compiler_fact("release")?, RUST_LICENCE))];
    for (name, licence, _) in SYSTEM_PACKAGES {
        components.push(library(&system, dependency(name, installed_version(name)?, licence)));
    }
    components.extend(dependencies::crates()?.into_iter().map(|it| library("cargo", it)));
    Ok(format!(
        r#"{{
  "bomFormat": "CycloneDX",
  "specVersion": "1.5",
  "version": 1,
  "metadata": {{ "timestamp": "{time}", "component": {} }},
  "components": [
    {}
  ]
}}
"#,
        component("application", "generic", &dependency("ringway", VERSION.into(), OWN_LICENCE)),
        components.join(",\n    ")
    ))
}

pub(super) fn licences() -> Result<String> {
    let read = |path: &str| fs::read_to_string(root().join(path)).with_context(|| path.to_owned());
    let mut text = format!("==== ringway-{VERSION}: {OWN_LICENCE}\n\n");
    writeln!(text, "{}\n{}", read("LICENSE-MIT")?, read("LICENSE-APACHE")?)?;
    writeln!(text, "==== rust-std: {RUST_LICENCE}\n\nCopyright (c) The Rust Project Contributors\n")?;
    for (name, licence, file) in SYSTEM_PACKAGES {
        let version = installed_version(name)?;
        writeln!(text, "==== {name}-{version}: {licence}\n")?;
        writeln!(text, "On {}, `apt-get source {name}={version}` gets the source.\n", distribution()?)?;
        writeln!(text, "{}", read(&format!("/usr/share/doc/{name}/copyright"))?)?;
        writeln!(text, "{}", read(&format!("/usr/share/common-licenses/{file}"))?)?;
    }
    Ok(text + &dependencies::licences()?)
}

/// `source` is the type and the namespace of the package URL.
fn component(kind: &str, source: &str, Dependency { name, version, licence }: &Dependency) -> String {
    let url = format!("pkg:{source}/{name}@{}", version.replace('+', "%2B"));
    let identity =
        format!(r#""name": {name:?}, "version": {version:?}, "purl": {url:?}, "bom-ref": {url:?}"#);
    format!(r#"{{ "type": {kind:?}, {identity}, "licenses": [{{ "expression": {licence:?} }}] }}"#)
}

fn installed_version(package: &str) -> Result<String> {
    // A package that is installed for several architectures has a line for each, all with the same version.
    let versions = run::capture("dpkg-query", &["--show", "--showformat=${Version}\n", package])?;
    Ok(versions.lines().next().unwrap_or_default().to_owned())
}

/// `debian` or `ubuntu`.
fn distribution() -> Result<String> {
    run::capture("sh", &["-c", ". /etc/os-release && printf %s \"$ID\""])
}
