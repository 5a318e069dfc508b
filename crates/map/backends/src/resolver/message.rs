//! Encodes DNS queries, and decodes replies. No I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};

/// Largest accepted UDP reply. This size needs no fragmentation in common networks (DNS flag day 2020).
pub(super) const UDP_BYTES_MAX: u16 = 1_232;
/// Largest number of aliases followed in a chain. Real chains have two or three; the limit ends loops.
pub(super) const ALIASES_MAX: usize = 16;

/// The type of the requested records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordType {
    A,
    Aaaa,
    Srv,
}

impl RecordType {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::A => "A",
            Self::Aaaa => "AAAA",
            Self::Srv => "SRV",
        }
    }

    fn code(self) -> TYPE {
        match self {
            Self::A => TYPE::A,
            Self::Aaaa => TYPE::AAAA,
            Self::Srv => TYPE::SRV,
        }
    }
}

/// The server in an SRV record (RFC 2782).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceTarget {
    pub(crate) priority: u16,
    /// The host name, in lower case and without the final dot.
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// A server's reply.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// The message does not belong to the query: it is late or forged.
    Foreign,
    /// The reply did not fit into a UDP packet. TCP allows longer replies.
    Truncated,
    /// The name does not exist, for any type.
    NoSuchName,
    /// The server does not support EDNS.
    NoEdns,
    /// The server cannot answer. Another server may be able to.
    Refused(String),
    /// The records of the requested type. There may be none.
    Records(Records),
}

/// The records in a reply.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Records {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) targets: Vec<ServiceTarget>,
    /// Addresses of the targets in the additional records, by host.
    pub(super) target_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The target of an alias: the requested name is an alias of this name, and the reply does not contain the records
    /// of this name.
    pub(super) alias: Option<String>,
    /// The shortest time to live of all used records; `None` without records.
    pub(super) ttl: Option<Duration>,
}

impl Records {
    /// Whether no record of the requested type was found.
    pub(super) fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.targets.is_empty()
    }

    /// Adds the records of another type for the same name.
    pub(super) fn extend(&mut self, other: Self) {
        let Self { addresses, targets, target_addresses, alias: _, ttl } = other;
        self.addresses.extend(addresses);
        self.targets.extend(targets);
        self.target_addresses.extend(target_addresses);
        self.ttl = self.ttl.into_iter().chain(ttl).min();
    }
}

/// Encodes a query for the records of `name`, which must include its domain.
///
/// # Errors
/// `name` is too long for DNS.
pub(super) fn encode_query(id: u16, name: &str, kind: RecordType, has_edns: bool) -> Result<Vec<u8>, String> {
    let name_error = |_| "a part of it is longer than 63 bytes, or the whole longer than 255".to_owned();
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(name_error)?;
    packet.questions.push(Question::new(name, QTYPE::TYPE(kind.code()), QCLASS::CLASS(CLASS::IN), false));
    if has_edns {
        *packet.opt_mut() = Some(OPT { opt_codes: Vec::new(), udp_packet_size: UDP_BYTES_MAX, version: 0 });
    }
    packet.build_bytes_vec().map_err(name_error)
}

/// Decodes the reply to a query. Fails if the message is malformed.
pub(super) fn decode_reply(bytes: &[u8], id: u16, name: &str, kind: RecordType) -> Result<Reply, String> {
    if bytes.get(..2) != Some(&id.to_be_bytes()) {
        return Ok(Reply::Foreign);
    }
    // The third byte has the TC flag. A truncated message may end within a record, so parsing may fail.
    let is_truncated = bytes.get(2).is_some_and(|flags| flags & 0b10 != 0);
    let packet = match Packet::parse(bytes) {
        Ok(packet) => packet,
        Err(_) if is_truncated => return Ok(Reply::Truncated),
        Err(error) => return Err(format!("the response cannot be read: {error}")),
    };
    if !packet.has_flags(PacketFlag::RESPONSE) {
        return Ok(Reply::Foreign);
    }
    // Servers that do not understand a query may omit the question from the reply.
    let question = packet.questions.first();
    if question.is_some_and(|question| {
        normalized_name(&question.qname) != normalized_text(name)
            || question.qtype != QTYPE::TYPE(kind.code())
    }) {
        return Ok(Reply::Foreign);
    }
    let refused = |reason: &str| Ok(Reply::Refused(reason.to_owned()));
    match packet.rcode() {
        RCODE::NoError if is_truncated => Ok(Reply::Truncated),
        RCODE::NoError if question.is_none() => refused("it left the question out of its response"),
        RCODE::NoError => Ok(Reply::Records(records(&packet, normalized_text(name), kind))),
        RCODE::NameError => Ok(Reply::NoSuchName),
        RCODE::FormatError | RCODE::NotImplemented | RCODE::BADVERS => Ok(Reply::NoEdns),
        RCODE::ServerFailure => refused("it failed to find out (SERVFAIL)"),
        RCODE::Refused => refused("it refuses the query (REFUSED)"),
        other => refused(&format!("it responded with the error {other:?}")),
    }
}

/// Follows aliases from `name` to the records of the requested type.
fn records(packet: &Packet<'_>, name: String, kind: RecordType) -> Records {
    let mut records = Records::default();
    let mut ttl: Option<u32> = None;
    let mut limit_ttl = |by: u32| ttl = Some(ttl.map_or(by, |ttl| ttl.min(by)));
    let mut owner = name;
    for _ in 0..ALIASES_MAX {
        let alias = packet.answers.iter().find_map(|record| match &record.rdata {
            RData::CNAME(alias) if normalized_name(&record.name) == owner => {
                Some((normalized_name(&alias.0), record.ttl))
            }
            _ => None,
        });
        let Some((target, alias_ttl)) = alias else { break };
        limit_ttl(alias_ttl);
        owner = target;
        records.alias = Some(owner.clone());
    }
    for record in packet.answers.iter().filter(|record| normalized_name(&record.name) == owner) {
        match (&record.rdata, kind) {
            (RData::A(address), RecordType::A) => records.addresses.push(IpAddr::V4(address.address.into())),
            (RData::AAAA(address), RecordType::Aaaa) => {
                records.addresses.push(IpAddr::V6(address.address.into()))
            }
            (RData::SRV(srv), RecordType::Srv) => {
                records.targets.push(ServiceTarget {
                    priority: srv.priority,
                    host: normalized_name(&srv.target),
                    port: srv.port,
                });
            }
            _ => continue,
        }
        limit_ttl(record.ttl);
    }
    if !records.addresses.is_empty() || !records.targets.is_empty() {
        records.alias = None;
    }
    for record in &packet.additional_records {
        let address = match &record.rdata {
            RData::A(address) => IpAddr::V4(address.address.into()),
            RData::AAAA(address) => IpAddr::V6(address.address.into()),
            _ => continue,
        };
        let host = normalized_name(&record.name);
        if records.targets.iter().any(|target| target.host == host) {
            limit_ttl(record.ttl);
            records.target_addresses.entry(host).or_default().push(address);
        }
    }
    records.ttl = ttl.map(|ttl| Duration::from_secs(ttl.into()));
    records
}

/// The normal form of a name for comparisons: in lower case, without the final dot.
fn normalized_name(name: &Name<'_>) -> String {
    normalized_text(&name.to_string())
}

fn normalized_text(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::{A, CNAME, SRV};

    use super::*;

    fn reply_packet(id: u16, name: &'static str, kind: RecordType) -> Packet<'static> {
        let bytes = encode_query(id, name, kind, true).unwrap();
        let query = Packet::parse(&bytes).unwrap();
        let mut reply = Packet::new_reply(id);
        reply.questions = query.questions.into_iter().map(Question::into_owned).collect();
        reply
    }

    fn record(name: &'static str, ttl: u32, data: RData<'static>) -> ResourceRecord<'static> {
        ResourceRecord::new(Name::new_unchecked(name), CLASS::IN, ttl, data)
    }

    fn srv(target: &'static str) -> RData<'static> {
        RData::SRV(SRV { priority: 0, weight: 1, port: 80, target: Name::new_unchecked(target) })
    }

    fn read(packet: &Packet<'_>, name: &str, kind: RecordType) -> Reply {
        decode_reply(&packet.build_bytes_vec_compressed().unwrap(), 7, name, kind).unwrap()
    }

    #[test]
    fn srv_targets_get_the_addresses_of_the_additional_section() {
        let mut packet = reply_packet(7, "_http._tcp.Cache.example", RecordType::Srv);
        packet.answers.push(record("_http._tcp.cache.example", 30, srv("Cache-0.cache.example")));
        packet.additional_records.push(record(
            "cache-0.cache.example",
            9,
            RData::A(A { address: 0x7f00_0002 }),
        ));
        packet.additional_records.push(record("other.example", 1, RData::A(A { address: 0x7f00_0003 })));
        let Reply::Records(records) = read(&packet, "_http._tcp.cache.example.", RecordType::Srv) else {
            panic!("records were answered");
        };
        let host = "cache-0.cache.example".to_owned();
        assert_eq!(records.targets, [ServiceTarget { priority: 0, host: host.clone(), port: 80 }]);
        assert_eq!(records.target_addresses, BTreeMap::from([(host, vec![IpAddr::from([127, 0, 0, 2])])]));
        assert_eq!(records.ttl, Some(Duration::from_secs(9)), "the shortest of what is used");
    }

    #[test]
    fn cname_is_followed_unless_it_forms_a_cycle() {
        let alias = |to| RData::CNAME(CNAME(Name::new_unchecked(to)));
        let mut packet = reply_packet(7, "a.example", RecordType::A);
        packet.answers.push(record("b.example", 60, RData::A(A { address: 0x7f00_0002 })));
        packet.answers.push(record("a.example", 5, alias("b.example")));
        let Reply::Records(found) = read(&packet, "a.example", RecordType::A) else { panic!("records") };
        assert_eq!((found.addresses.len(), found.alias, found.ttl), (1, None, Some(Duration::from_secs(5))));
        packet.answers[0] = record("b.example", 5, alias("a.example"));
        let Reply::Records(found) = read(&packet, "a.example", RecordType::A) else { panic!("records") };
        assert!(found.addresses.is_empty() && found.alias.is_some());
    }

    #[test]
    fn dns_response_to_another_query_is_not_accepted() {
        let packet = reply_packet(7, "a.example", RecordType::A);
        let bytes = packet.build_bytes_vec().unwrap();
        assert_eq!(decode_reply(&bytes, 8, "a.example", RecordType::A), Ok(Reply::Foreign), "its number");
        assert_eq!(decode_reply(&bytes, 7, "b.example", RecordType::A), Ok(Reply::Foreign), "its name");
        assert_eq!(decode_reply(&bytes, 7, "a.example", RecordType::Aaaa), Ok(Reply::Foreign), "its type");
        let query = encode_query(7, "a.example", RecordType::A, true).unwrap();
        let reply = decode_reply(&query, 7, "a.example", RecordType::A);
        assert_eq!(reply, Ok(Reply::Foreign), "a question is no answer");
    }

    #[test]
    fn truncated_dns_response_is_reported_as_truncated() {
        let mut packet = reply_packet(7, "a.example", RecordType::A);
        packet.answers.push(record("a.example", 60, RData::A(A { address: 0x7f00_0002 })));
        packet.set_flags(PacketFlag::TRUNCATION);
        let bytes = packet.build_bytes_vec().unwrap();
        assert_eq!(decode_reply(&bytes, 7, "a.example", RecordType::A), Ok(Reply::Truncated));
        let cut = &bytes[..bytes.len() - 2];
        let reply = decode_reply(cut, 7, "a.example", RecordType::A);
        assert_eq!(reply, Ok(Reply::Truncated), "cut within a record");
    }

    #[test]
    fn decoding_a_damaged_dns_response_never_panics() {
        let mut packet = reply_packet(7, "_http._tcp.cache.example", RecordType::Srv);
        packet.answers.push(record("_http._tcp.cache.example", 30, srv("cache-0.cache.example")));
        packet.additional_records.push(record(
            "cache-0.cache.example",
            9,
            RData::A(A { address: 0x7f00_0002 }),
        ));
        let bytes = packet.build_bytes_vec_compressed().unwrap();
        for at in 2..bytes.len() {
            for value in [0x00, 0x01, 0x0c, 0x3f, 0x40, 0xc0, 0xff] {
                let mut damaged = bytes.clone();
                damaged[at] = value;
                let _ = decode_reply(&damaged, 7, "_http._tcp.cache.example", RecordType::Srv);
                let _ = decode_reply(&damaged[..at], 7, "_http._tcp.cache.example", RecordType::Srv);
            }
        }
    }

    #[test]
    fn host_name_with_a_label_over_63_bytes_is_rejected() {
        let long = "a".repeat(64);
        assert!(encode_query(1, &long, RecordType::A, true).unwrap_err().contains("63 bytes"));
    }
}
