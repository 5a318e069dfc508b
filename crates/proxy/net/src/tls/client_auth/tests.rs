use std::fs;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    CrlDistributionPoint, CrlIssuingDistributionPoint, DnType, IsCa, KeyIdMethod, KeyPair, RevokedCertParams,
    date_time_ymd,
};

use super::*;

type Issuer = CertifiedIssuer<'static, KeyPair>;

const AUTHORITY: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);

fn year(year: i32) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(date_time_ymd(year, 1, 1).unix_timestamp() as u64)
}

fn params(name: &str, serial: u64, is_ca: IsCa) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(serial.into());
    params.is_ca = is_ca;
    params
}

fn issue(params: CertificateParams, issuer: Option<&Issuer>) -> Issuer {
    let key = KeyPair::generate().unwrap();
    match issuer {
        Some(issuer) => Issuer::signed_by(params, key, issuer).unwrap(),
        None => Issuer::self_signed(params, key).unwrap(),
    }
}

fn root(name: &str) -> Issuer {
    issue(params(name, 1, AUTHORITY), None)
}

fn client(issuer: &Issuer, serial: u64) -> [CertificateDer<'static>; 1] {
    [issue(params("client", serial, IsCa::ExplicitNoCa), Some(issuer)).der().clone()]
}

/// A root, two intermediates and a client. The level of each one is its serial number.
fn chain(expired_level: Option<u64>) -> Vec<Issuer> {
    let mut chain: Vec<Issuer> = Vec::new();
    for level in 1..=4 {
        let mut params =
            params(&level.to_string(), level, if level < 4 { AUTHORITY } else { IsCa::ExplicitNoCa });
        params.not_after = date_time_ymd(if expired_level == Some(level) { 2020 } else { 4000 }, 1, 1);
        chain.push(issue(params, chain.last()));
    }
    chain
}

/// A list that is due in 2040.
fn list_params(serials: impl IntoIterator<Item = u64>) -> CertificateRevocationListParams {
    let revoked = serials.into_iter().map(|serial| RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: date_time_ymd(2001, 1, 1),
        reason_code: None,
        invalidity_date: None,
    });
    CertificateRevocationListParams {
        this_update: date_time_ymd(2001, 1, 1),
        next_update: date_time_ymd(2040, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: revoked.collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    }
}

fn list(issuer: &Issuer, serials: impl IntoIterator<Item = u64>) -> String {
    list_params(serials).signed_by(issuer).unwrap().pem().unwrap()
}

/// Loads files with these sections. Without a list there is no `crl`.
fn load(ca: &[String], lists: &[String]) -> Result<Arc<ClientAuth>, TlsError> {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, sections: &[String]| {
        fs::write(dir.path().join(name), sections.concat()).unwrap();
        dir.path().join(name)
    };
    let crl = (!lists.is_empty()).then(|| file("crl", lists));
    ClientAuth::load(&ClientAuthOptions { ca: file("ca", ca), crl, is_required: true })
}

#[test]
fn expired_or_revoked_link_of_a_chain_refuses_the_client_however_much_of_the_chain_is_in_ca() {
    let faults = (1..=4).map(|level| (Some(level), None)).chain((2..=4).map(|level| (None, Some(level))));
    for (expired, revoked) in faults.chain([(None, None)]) {
        let chain = chain(expired);
        let lists: Vec<_> = chain[..3].iter().map(|it| list(it, revoked)).collect();
        let sent = [3, 2, 1].map(|at| chain[at].der().clone());
        for in_ca in [&[0][..], &[0, 1], &[1, 0], &[0, 1, 2], &[2, 1, 0]] {
            let auth = load(&Vec::from_iter(in_ca.iter().map(|at| chain[*at].pem())), &lists).unwrap();
            let case = format!("expired {expired:?}, revoked {revoked:?}, {in_ca:?}");
            let is_shown_expired = auth.validity().unwrap().1 < year(2030);
            assert_eq!(is_shown_expired, expired == Some(in_ca.len() as u64), "{case}");
            assert_eq!(auth.verify(&sent, year(2030)).is_ok(), expired.or(revoked).is_none(), "{case}");
            // An open connection must be verified again when the first link expires, or a list is due.
            let first_expiry = year(if expired.is_some() { 2020 } else { 2040 });
            let expected = revoked.is_none().then_some(first_expiry);
            assert_eq!(auth.verify(&sent, year(2010)).ok(), expected, "{case}");
        }
    }
}

#[test]
fn two_authorities_with_one_name_each_have_their_own_list() {
    let [old, new] = ["Vault", "Vault"].map(root);
    let ca = [old.pem(), new.pem()];
    for lists in [[list(&old, [7]), list(&new, [8])], [list(&new, [8]), list(&old, [7])]] {
        let auth = load(&ca, &lists).unwrap();
        let clients = [(&old, 7), (&old, 8), (&new, 7), (&new, 8)].map(|(by, serial)| client(by, serial));
        let causes = clients.map(|chain| auth.verify(&chain, year(2030)).err());
        assert_eq!(causes, [Some(Distrust::Revoked), None, None, Some(Distrust::Revoked)]);
        assert_eq!(auth.notices_at(year(2030)), []);
    }
    let with_one_list = load(&ca, &[list(&old, [])]).unwrap();
    assert_eq!(
        with_one_list.verify(&client(&new, 7), year(2030)),
        Err(Distrust::NoList("CN=Vault".to_owned()))
    );
    let repeated = load(&ca, &[list(&old, []), list(&old, [7])]).unwrap_err();
    assert!(repeated.to_string().contains("two revocation lists of one authority"), "{repeated}");
}

#[test]
fn revoked_client_is_called_revoked_although_the_root_has_no_list() {
    let chain = chain(None);
    let auth = load(&[chain[1].pem(), chain[2].pem()], &[list(&chain[2], [4])]).unwrap();
    assert_eq!(auth.verify(&[3, 2].map(|at| chain[at].der().clone()), year(2030)), Err(Distrust::Revoked));
}

#[test]
fn list_for_a_part_of_the_clients_admits_no_others() {
    let authority = root("root");
    let point = |url: &str| CrlDistributionPoint { uris: vec![url.to_owned()] };
    let mut part = list_params([]);
    part.issuing_distribution_point =
        Some(CrlIssuingDistributionPoint { distribution_point: point("ldap://ca.test/1"), scope: None });
    let auth = load(&[authority.pem()], &[part.signed_by(&authority).unwrap().pem().unwrap()]).unwrap();
    let is_admitted = ["ldap://ca.test/1", "ldap://ca.test/2"].map(|url| {
        let mut params = params("client", 7, IsCa::ExplicitNoCa);
        params.crl_distribution_points = vec![point(url)];
        auth.verify(&[issue(params, Some(&authority)).der().clone()], year(2030)).is_ok()
    });
    assert_eq!(is_admitted, [true, false]);
}

#[test]
fn certificate_without_the_ca_flag_admits_only_itself() {
    for is_ca in [IsCa::ExplicitNoCa, IsCa::NoCa] {
        let device = issue(params("device", 1, is_ca), None);
        let auth = load(&[device.pem()], &[]).unwrap();
        assert!(auth.verify(&[device.der().clone()], year(2030)).is_ok());
        assert_eq!(auth.verify(&client(&device, 2), year(2030)), Err(Distrust::IssuerIsNoAuthority));
    }
}

#[test]
fn refusal_names_its_cause() {
    let [own, namesake, foreign] = ["root", "root", "other"].map(root);
    let auth = load(&[own.pem()], &[]).unwrap();
    let mut of_server = params("server", 2, IsCa::ExplicitNoCa);
    of_server.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    let [good] = client(&own, 2);
    for (chain, cause) in [
        (client(&foreign, 2).to_vec(), Distrust::UnknownAuthority),
        (client(&namesake, 2).to_vec(), Distrust::UnknownAuthority),
        (vec![own.der().clone(), good], Distrust::IsAuthority),
        (vec![issue(of_server, Some(&own)).der().clone()], Distrust::NotForClients),
    ] {
        assert_eq!(auth.verify(&chain, year(2030)), Err(cause));
    }
}

#[test]
fn notices_name_dates_the_ca_flag_and_missing_lists() {
    let [root, intermediate, ..] = &chain(Some(2))[..] else { unreachable!("a chain has four links") };
    let device = issue(params("device", 1, IsCa::ExplicitNoCa), None);
    let both = vec![root.pem(), intermediate.pem()];
    let with_list = vec![root.pem(), list(root, [9])];
    for (ca, lists, now, expected) in [
        (both.clone(), vec![], 2010, None),
        (both.clone(), vec![], 2030, Some(r#"ca: the authority "CN=2" expired on Wed, 01 Jan 2020"#)),
        (vec![root.pem()], vec![], 1971, Some(r#"ca: the authority "CN=1" is not valid before"#)),
        (both.clone(), vec![list(root, [2])], 2010, Some(r#"ca: the authority "CN=2" is revoked"#)),
        (vec![device.pem()], vec![], 2010, Some(r#"ca: the authority "CN=device" lacks the CA flag"#)),
        (with_list.clone(), with_list, 2010, None),
        (both.clone(), vec![list(intermediate, [])], 2010, None),
        (both, vec![list(root, [])], 2010, Some(r#"crl: no revocation list is signed by "CN=2""#)),
        (
            vec![root.pem()],
            vec![list(root, [])],
            2041,
            Some(r#"crl: the revocation list of "CN=1" is outdated"#),
        ),
    ] {
        let notices = load(&ca, &lists).unwrap().notices_at(year(now));
        let texts: Vec<_> = notices.iter().map(|it| format!("{}: {}", it.setting, it.problem)).collect();
        assert_eq!(texts.len(), usize::from(expected.is_some()), "{expected:?}: {texts:?}");
        assert!(texts.iter().zip(expected).all(|(text, start)| text.starts_with(start)), "{texts:?}");
    }
}

#[test]
fn outdated_list_or_early_authority_refuses_its_clients_and_a_misplaced_list_the_file() {
    let authority = root("root");
    let chain = client(&authority, 7);
    let auth = load(&[authority.pem()], &[list(&authority, [9])]).unwrap();
    assert_eq!(auth.verify(&chain, year(2030)), Ok(auth.lists[0].next_update.unwrap()));
    let notices_before_end = |days: u64| {
        let now = auth.lists[0].next_update.unwrap() - std::time::Duration::from_secs(days * 24 * 3_600);
        auth.notices_at(now).iter().any(|notice| notice.problem.contains("ends on"))
    };
    assert_eq!([8, 6].map(notices_before_end), [false, true]);
    assert_eq!(auth.verify(&chain, year(2041)), Err(Distrust::OutdatedList("CN=root".to_owned())));

    let mut early = params("early", 1, IsCa::Ca(rcgen::BasicConstraints::Unconstrained));
    early.not_before = rcgen::date_time_ymd(2035, 1, 1);
    let early = issue(early, None);
    let verdict = load(&[early.pem()], &[]).unwrap().verify(&client(&early, 7), year(2030));
    assert!(matches!(verdict, Err(Distrust::AuthorityNotValidYet(_))), "{verdict:?}");

    let error = load(&[authority.pem(), list(&authority, [7])], &[]).unwrap_err();
    assert!(error.to_string().contains("has no effect in `ca`"), "{error}");
}

#[test]
fn list_of_100000_entries_loads() {
    let authority = root("root");
    let auth = load(&[authority.pem()], &[list(&authority, u64::MAX - 100_000..u64::MAX)]).unwrap();
    let causes = [u64::MAX - 1, 7].map(|serial| auth.verify(&client(&authority, serial), year(2030)).err());
    assert_eq!(causes, [Some(Distrust::Revoked), None]);
}
