//! What `ringway check` says about settings for certificates, and about files with secrets as editors save them.

use super::{LISTEN, Site, TLS, assert_has};

const POOL: &str = "pools: { a: ['127.0.0.1:1'] }\n";
const NODE: &str = "cluster: { name: a, replicas: 1, ownership: derived }\nnode: { id: n1, data_dir: n1 }\n";
const REDIS: &str =
    "pools: { a: { list: ['127.0.0.1:1'], redis: { listen: '127.0.0.1:0', password: { file: secret } } } }\n";

/// The messages, and `passed` if the file is valid.
fn check(site: &Site, text: &str) -> String {
    site.write("checked.yaml", text);
    site.output("$RINGWAY check checked.yaml 2>&1 && echo passed")
}

#[test]
#[ignore = "needs OpenSSL"]
fn settings_that_would_bypass_or_break_client_certificates_are_refused() {
    let site = Site::new();
    site.run("for _ in 1 2; do openssl ca -config ca.cnf -gencrl; done > twice.crl; echo password > secret");
    let (required, proxy) =
        ("edge: { client_tls: { ca: ca.pem } }\n", format!("{POOL}routes: [{{ pool: a }}]\n"));
    for (parts, message) in [
        (&[&proxy, required][..], "has no `tls`"),
        (&[&proxy, TLS, "edge: { client_tls: }"], "has no value"),
        (&[&proxy, TLS, required, "listen: { socket: a.sock }"], "`listen.socket` has no TLS"),
        (&[POOL, TLS, required, "routes: [{ pool: a, allow_plain: true }]"], "a route has `allow_plain`"),
        (&[POOL, TLS, "routes: [{ pool: a, key: { certificate: dns } }]"], "none is asked for"),
        (&[&proxy, TLS, "edge: { client_tls: { ca: ca.pem, crl: ca.pem } }"], "no revocation list"),
        (&[&proxy, TLS, "edge: { client_tls: { ca: ca.pem, crl: twice.crl } }"], "two revocation lists"),
        (&[NODE, TLS], "the node has `tls`"),
        (&[NODE, TLS, required, "upstream: { tls: { ca: ca.pem } }"], "has no `certificate`"),
        (&[NODE, TLS, "upstream: { tls: { name: 'spiffe://a/b' } }"], "vouch for no SPIFFE name"),
    ] {
        let output = check(&site, &parts.concat());
        assert!(output.contains(message) && !output.ends_with("passed\n"), "{message}: {output}");
    }
    assert_has(
        &check(&site, &[REDIS, TLS, required].concat()),
        "error: pools.a.redis.tls: is missing, so these clients need no",
    );
}

#[test]
#[ignore = "needs OpenSSL"]
fn files_with_secrets_work_as_editors_save_them_or_the_cause_is_named() {
    let (site, word) = (Site::new(), "1f".repeat(32) + "\n");
    let pem = site.run("cat server.key server.pem ca.pem");
    let on_windows = |text: &str| format!("\u{feff}{}", text.replace('\n', " \r\n"));
    let files = "{ ca: secret, certificate: secret, key: secret }";
    let etcd = format!("etcd: {{ endpoints: ['https://127.0.0.1:1'], prefix: /a/, tls: {files} }}");
    for (text, secret) in [
        (format!("{NODE}gossip: {{ keyring_file: secret }}"), &word),
        (format!("{NODE}admin: {{ token_file: secret }}"), &word),
        (REDIS.to_owned(), &word),
        (format!("pools: {{ a: {{ {etcd} }} }}\nroutes: [{{ pool: a }}]"), &pem),
    ] {
        for encode in [u16::to_le_bytes, u16::to_be_bytes] {
            site.write("secret", Vec::from_iter(on_windows(secret).encode_utf16().flat_map(encode)));
            assert_has(&check(&site, &text), "passed\n");
        }
        site.write("secret", on_windows(secret));
        let output = check(&site, &text);
        assert_has(&output, "passed\n");
        assert_eq!(output.contains("ends with a space"), text == REDIS, "{output}");
    }
    let proxy = site.proxy(&format!("{LISTEN}{POOL}routes: [{{ pool: a }}]\nadmin: {{ tls: {files} }}"));
    site.run(&format!(
        "$RINGWAY members --admin {} --admin-ca secret --admin-certificate secret",
        proxy.admin
    ));
}
