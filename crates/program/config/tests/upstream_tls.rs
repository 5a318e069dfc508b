//! Checks of `upstream.tls` and its files.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::Path;

use ringway_config::{Config, LoadedConfig, Problems, load_str};

/// Writes a certificate, `NAME.pem`, and its key, `NAME.key`.
fn certificate(dir: &Path, name: &str, change: impl FnOnce(&mut rcgen::CertificateParams)) {
    let mut params = rcgen::CertificateParams::new(vec!["proxy.example".to_owned()]).unwrap();
    change(&mut params);
    let key = rcgen::KeyPair::generate().unwrap();
    fs::write(dir.join(format!("{name}.pem")), params.self_signed(&key).unwrap().pem()).unwrap();
    let file = dir.join(format!("{name}.key"));
    fs::write(&file, key.serialize_pem()).unwrap();
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    }
}

/// Loads a proxy's file with these settings under `upstream.tls`. `DIR` stands for the directory.
fn loaded(dir: &Path, tls: &str) -> Result<LoadedConfig, Problems> {
    let tls = tls.replace("DIR", &dir.to_string_lossy());
    let text = format!(
        "backends: {{ list: {{ web-1: '10.0.0.11:8443' }} }}\nupstream: {{ tls: {{ {tls} }} }}\n\
         routes: [{{ key: {{ host: true }} }}]\n"
    );
    load_str("proxy.yaml", &text)
}

#[test]
fn invalid_upstream_tls_file_or_setting_is_a_configuration_error() {
    let dir = tempfile::tempdir().unwrap();
    certificate(dir.path(), "one", |_| {});
    certificate(dir.path(), "two", |_| {});
    let good = "ca: DIR/two.pem, certificate: DIR/one.pem, key: DIR/one.key, name: '{id}.nodes.example'";
    let loaded_good = loaded(dir.path(), good).unwrap();
    assert!(loaded_good.warnings.is_empty(), "{:?}", loaded_good.warnings);
    let Config::Proxy(config) = loaded_good.config else { panic!("it is a proxy's") };
    assert!(config.proxy.routing.upstream.tls.is_some());

    for (tls, setting, said) in [
        ("ca: DIR/missing.pem", "upstream.tls.ca", "cannot be read"),
        ("ca: DIR/one.key", "upstream.tls.ca", "holds no certificate in PEM form, but a private key"),
        ("ca: DIR/one.pem, certificate: DIR/one.pem", "upstream.tls.key", "is missing"),
        ("ca: DIR/one.pem, key: DIR/one.key", "upstream.tls.certificate", "is missing"),
        (
            "ca: DIR/one.pem, certificate: DIR/one.pem, key: DIR/two.key",
            "upstream.tls",
            "this is not the private key of the certificate in",
        ),
        ("ca: DIR/one.pem, name: 'https://web'", "upstream.tls.name", "cannot be a name in a certificate"),
    ] {
        let problems = loaded(dir.path(), tls).unwrap_err();
        let [problem] = problems.list.as_slice() else { panic!("{tls}: {problems}") };
        assert!(problem.path == setting && problem.message.contains(said), "{tls}: {problem}");
    }
}

#[test]
fn a_client_certificate_that_has_expired_is_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    certificate(dir.path(), "old", |params| params.not_after = rcgen::date_time_ymd(2001, 1, 1));
    let tls = "ca: DIR/old.pem, certificate: DIR/old.pem, key: DIR/old.key";
    let warnings = loaded(dir.path(), tls).unwrap().warnings;
    let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
    assert!(warning.message.contains("expired on Mon, 01 Jan 2001"), "{warning}");
}
