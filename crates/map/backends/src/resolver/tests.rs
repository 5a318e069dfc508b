//! Tests how the client handles replies that dnsmasq never sends.

use simple_dns::rdata::{A, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};

use super::*;

/// A local UDP server that answers every query with the messages that `reply` returns.
async fn server(reply: impl Fn(&Packet<'_>) -> Vec<Vec<u8>> + Send + 'static) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut question = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut question).await {
            for message in reply(&Packet::parse(&question[..length]).unwrap()) {
                socket.send_to(&message, client).await.unwrap();
            }
        }
    });
    address
}

/// A reply with this code. If the code means success and the query is for A records, the reply has one address.
fn message(question: &Packet<'_>, address: [u8; 4], code: RCODE) -> Packet<'static> {
    let mut reply = Packet::new_reply(question.id());
    reply.questions = question.questions.iter().map(|asked| asked.clone().into_owned()).collect();
    *reply.rcode_mut() = code;
    if code == RCODE::NoError && question.questions[0].qtype == QTYPE::TYPE(TYPE::A) {
        let name: Name<'static> = question.questions[0].qname.clone().into_owned();
        let data = RData::A(A { address: u32::from_be_bytes(address) });
        reply.answers.push(ResourceRecord::new(name, CLASS::IN, 60, data));
    }
    reply
}

fn bytes(message: &Packet<'_>) -> Vec<u8> {
    message.build_bytes_vec().unwrap()
}

fn resolver(servers: Vec<SocketAddr>) -> Resolver {
    Resolver::new(ResolverOptions { servers, tcp: false, resolv_conf: "/dev/null".into() })
}

async fn resolve(servers: Vec<SocketAddr>) -> Result<Vec<IpAddr>, LookupError> {
    resolver(servers).addresses("a.test.").await.map(|addresses| addresses.addresses)
}

const ONE: [u8; 4] = [127, 0, 0, 1];

#[tokio::test]
async fn forged_and_damaged_dns_answers_are_ignored() {
    let server = server(|question| {
        let mut guessed = message(question, [127, 0, 0, 66], RCODE::NoError);
        guessed.set_id(question.id() ^ 1);
        vec![bytes(&guessed), vec![0; 3], bytes(&message(question, ONE, RCODE::NoError))]
    });
    assert_eq!(resolve(vec![server.await]).await, Ok(vec![ONE.into()]));
}

#[tokio::test]
async fn dns_query_is_repeated_without_edns_after_a_format_error() {
    let server = server(|question| {
        let code = if question.opt().is_some() { RCODE::FormatError } else { RCODE::NoError };
        vec![bytes(&message(question, ONE, code))]
    });
    assert_eq!(resolve(vec![server.await]).await, Ok(vec![ONE.into()]));
}

#[tokio::test]
async fn next_dns_server_is_queried_if_one_is_silent_or_fails() {
    let silent = server(|_| Vec::new()).await;
    let broken = server(|question| vec![bytes(&message(question, ONE, RCODE::ServerFailure))]).await;
    let good = server(|question| vec![bytes(&message(question, ONE, RCODE::NoError))]).await;
    assert_eq!(resolve(vec![silent, broken, good]).await, Ok(vec![ONE.into()]));
    let Err(LookupError::Failed(problem)) = resolve(vec![broken]).await else {
        panic!("nothing is known of the name")
    };
    assert!(problem.contains("SERVFAIL") && problem.contains(&broken.to_string()), "{problem}");
}

#[tokio::test]
async fn truncated_dns_response_is_an_error_if_tcp_fails() {
    let server = server(|question| {
        let mut reply = message(question, ONE, RCODE::NoError);
        reply.set_flags(PacketFlag::TRUNCATION);
        vec![bytes(&reply)]
    });
    let Err(LookupError::Failed(problem)) = resolve(vec![server.await]).await else {
        panic!("the answer is not whole")
    };
    assert!(problem.contains("too long for UDP, and TCP fails"), "{problem}");
}

#[tokio::test]
async fn next_search_domain_is_tried_after_a_server_error() {
    let dir = tempfile::TempDir::new().unwrap();
    let resolv_conf = dir.path().join("resolv.conf");
    std::fs::write(&resolv_conf, "search first.test second.test\n").unwrap();
    let server = server(|question| {
        let code = match question.questions[0].qname.to_string().as_str() {
            "web.first.test" => RCODE::ServerFailure,
            "mail.first.test" => RCODE::Refused,
            "web.second.test" => RCODE::NoError,
            _ => RCODE::NameError,
        };
        vec![bytes(&message(question, ONE, code))]
    });
    let options = ResolverOptions { servers: vec![server.await], resolv_conf, tcp: false };
    let resolver = Resolver::new(options);
    assert_eq!(resolver.addresses("web").await.map(|found| found.addresses), Ok(vec![ONE.into()]));
    let found = resolver.addresses("mail").await;
    assert!(matches!(found, Err(LookupError::Failed(_))), "it may exist in the first domain: {found:?}");
    let found = resolver.addresses("other").await;
    assert!(matches!(found, Err(LookupError::NotFound(_))), "{found:?}");
}

#[tokio::test]
async fn host_name_with_the_reserved_suffix_invalid_causes_no_dns_query() {
    let server = server(|question| vec![bytes(&message(question, ONE, RCODE::NoError))]);
    let found = resolver(vec![server.await]).addresses("web.Invalid.").await;
    assert!(matches!(found, Err(LookupError::NotFound(_))), "{found:?}");
}
