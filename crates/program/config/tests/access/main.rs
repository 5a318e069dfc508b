//! Access rules and guards in routes, from a file to the decision about a request. No socket is opened.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod examples;
mod generated;
mod model;

use std::fs;
use std::net::IpAddr;
use std::sync::LazyLock;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Method, Uri};
use ringway_config::{Config, load_str};
use ringway_proxy::key::{RoutingHead, SampleClient};
use ringway_proxy::{Client, RoutingOptions};

use self::model::Request;

/// Only the first one is in `10.0.0.0/8`.
const INSIDER: &str = "10.0.0.1";
const STRANGER: &str = "203.0.113.9";
/// The port at which requests arrive.
const PORT: u16 = 8080;

/// A certificate with its key, which serves as that of the listener and as the authority of its clients.
static PEM: LazyLock<String> = LazyLock::new(|| {
    let mut params = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    params.self_signed(&key).unwrap().pem() + &key.serialize_pem()
});

/// A proxy's file.
struct Site {
    text: String,
    routing: RoutingOptions,
    warnings: Vec<String>,
}

/// What becomes of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    Forwarded { route: usize },
    Responded(u16),
}

impl Site {
    /// The file with these sections and with what they name, or its problems.
    fn load(sections: &str) -> Result<Self, String> {
        let pools = ["a", "b"].into_iter().filter(|name| sections.contains(&format!("pool: {name}")));
        let pools: Vec<_> = pools.map(|name| format!("{name}: ['127.0.0.1:1']")).collect();
        let mut text = format!("pools: {{ {} }}\n{sections}\n", pools.join(", "));
        let file = tempfile::NamedTempFile::new().unwrap();
        if sections.contains("certificate") {
            fs::write(&file, &*PEM).unwrap();
            let path = file.path().display();
            text = format!(
                "{text}tls: [{{ certificate: {path}, key: {path} }}]\n\
                 edge: {{ client_tls: {{ ca: {path}, required: false }} }}\n"
            );
        }
        let loaded = load_str("site.yaml", &text).map_err(|problems| format!("{text}\n{problems}"))?;
        let Config::Proxy(config) = loaded.config else { unreachable!("the file has no `node`") };
        let warnings = loaded.warnings.iter().map(ToString::to_string).collect();
        Ok(Self { text, routing: config.proxy.routing, warnings })
    }

    /// Whether the `match` of a route fits the request as it is sent.
    fn has_route(&self, request: &Request) -> bool {
        let (method, uri, headers) = parsed(request);
        let head = RoutingHead { method: &method, uri: &uri, headers: &headers };
        !matches!(self.routing.route_sample((head, Bytes::new()), None, PORT), Err((_, None)))
    }

    fn decide(&self, request: &Request, client: &str) -> Outcome {
        let (method, uri, headers) = parsed(request);
        let head = RoutingHead { method: &method, uri: &uri, headers: &headers };
        let address: IpAddr = client.parse().unwrap();
        let client = SampleClient { address: Some(Client::of_peer(address)), has_certificate: false };
        if let Some(own) = self.routing.judge_sample((head, Bytes::new()), client, PORT).own_response {
            return Outcome::Responded(own.status);
        }
        match self.routing.route_sample((head, Bytes::new()), Some(address), PORT) {
            Ok(routed) => Outcome::Forwarded { route: routed.found.route },
            Err((reason, _)) => Outcome::Responded(reason.status()),
        }
    }
}

fn parsed(request: &Request) -> (Method, Uri, HeaderMap) {
    let field =
        |(name, value): &(&str, String)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
    (
        request.method.parse().unwrap(),
        request.target.parse().unwrap(),
        request.headers.iter().map(field).collect(),
    )
}

impl Outcome {
    /// 200 stands for any response of a backend.
    fn status(&self) -> u16 {
        match self {
            Self::Forwarded { .. } => 200,
            Self::Responded(status) => *status,
        }
    }
}
