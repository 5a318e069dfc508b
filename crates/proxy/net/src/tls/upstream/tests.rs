use super::*;
use crate::tls::authority::Authority;

#[test]
fn certificate_name_expected_of_a_node_defaults_to_its_host_name_or_ip() {
    let authority = Authority::new();
    let expected = |name: Option<&str>, host: Option<&str>, ip: &str| {
        let name = name.map(str::to_owned);
        let tls = UpstreamTls::load(UpstreamTlsOptions { name, ..authority.trusted() }).unwrap();
        tls.to_node("web-1", host, ip.parse().unwrap()).name
    };
    assert_eq!(expected(Some("{id}.nodes.example"), Some("other"), "10.0.0.1"), "web-1.nodes.example");
    assert_eq!(expected(Some("web.example"), None, "10.0.0.1"), "web.example");
    assert_eq!(expected(None, Some("cache-0.svc.local."), "10.0.0.1"), "cache-0.svc.local");
    assert_eq!(expected(None, None, "10.0.0.1"), "10.0.0.1");
    assert_eq!(expected(None, None, "::ffff:10.0.0.1"), "10.0.0.1");
    for (name, fits) in [
        ("{id}.nodes.example", true),
        ("{id}", true),
        ("10.0.0.1", true),
        ("::1", true),
        ("{name}.example", false),
        ("web example", false),
        ("https://web.example", false),
        ("", false),
    ] {
        assert_eq!(is_server_name(name), fits, "{name}");
    }
}

#[test]
fn changed_upstream_tls_files_are_detected_when_read_again() {
    let authority = Authority::new();
    let options = UpstreamTlsOptions { identity: Some(authority.issue(&["proxy"])), ..authority.trusted() };
    let tls = UpstreamTls::load(options.clone()).unwrap();
    assert_eq!(tls.read_again().unwrap(), tls);
    let identity = options.identity.as_ref().unwrap();
    let other = authority.issue(&["proxy"]);
    std::fs::copy(&other.certificate, &identity.certificate).unwrap();
    let half = tls.read_again().unwrap_err().to_string();
    assert!(half.contains("this is not the private key of the certificate in"), "{half}");
    std::fs::copy(&other.key, &identity.key).unwrap();
    let renewed = tls.read_again().unwrap();
    assert!(renewed != tls && renewed.options == tls.options);
    std::fs::copy(Authority::new().ca, &authority.ca).unwrap();
    assert_ne!(renewed.read_again().unwrap(), renewed);
    assert!(!format!("{tls:?}").contains("BEGIN"), "no key and no certificate is in it");
}

#[test]
fn error_for_an_invalid_ca_file_names_the_cause() {
    let authority = Authority::new();
    let key = authority.issue(&["a.test"]).key;
    let message = check_authorities(&key).unwrap_err().to_string();
    assert!(message.contains("holds no certificate in PEM form, but a private key"), "{message}");
    let missing = check_authorities(Path::new("missing.pem")).unwrap_err().to_string();
    assert!(missing.contains("missing.pem: cannot be read"), "{missing}");
    assert_eq!(check_authorities(&authority.ca), Ok(()));
}

#[test]
fn certificate_name_in_an_error_is_shown_without_rust_debug_syntax() {
    for (debugged, plain) in
        [("DnsName(\"a.example\")", "a.example"), ("IpAddress(10.0.0.1)", "10.0.0.1"), ("Other", "Other")]
    {
        assert_eq!(plain_name(debugged), plain);
    }
}
