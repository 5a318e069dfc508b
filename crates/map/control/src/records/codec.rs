//! Writes and reads the fields of records.

use std::net::SocketAddr;

use ringway_codec::{BigEndianReader, ReadProblem, truncate, varint_bytes};
use ringway_topology::{NodeId, StoreId, Weight, ZoneName};

use super::{FORMAT, RecordProblem, VERSION_TEXT_BYTES_MAX};

/// Appends a text with its length in front, cut to 255 bytes. No caller passes a longer one.
pub(super) fn put_text(out: &mut Vec<u8>, text: &str) {
    let text = truncate(text, usize::from(u8::MAX));
    out.push(text.len() as u8);
    out.extend(text.as_bytes());
}

/// Appends an address: 0 for none; else 4 or 6, the IP address and the port.
pub(super) fn put_address(out: &mut Vec<u8>, address: Option<SocketAddr>) {
    match address {
        Some(address) => ringway_codec::put_address(out, address),
        None => out.push(0),
    }
}

impl From<ReadProblem> for RecordProblem {
    fn from(problem: ReadProblem) -> Self {
        match problem {
            ReadProblem::Truncated => Self::Truncated,
            ReadProblem::TrailingBytes => Self::TrailingBytes,
            ReadProblem::Malformed(what) => Self::Field(what),
        }
    }
}

/// Reads the fields of a record in order.
pub struct RecordReader<'a>(BigEndianReader<'a, RecordProblem>);

impl<'a> RecordReader<'a> {
    pub(super) fn open(bytes: &'a [u8]) -> Result<Self, RecordProblem> {
        let mut fields = BigEndianReader::new(bytes);
        match fields.u8()? {
            FORMAT => Ok(Self(fields)),
            other => Err(RecordProblem::UnknownFormat(other)),
        }
    }

    pub(super) fn close<T>(self, record: T) -> Result<T, RecordProblem> {
        self.0.end().map(|()| record)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], RecordProblem> {
        self.0.array()
    }

    pub(super) fn byte(&mut self) -> Result<u8, RecordProblem> {
        self.0.u8()
    }

    pub(super) fn text(&mut self) -> Result<&'a str, RecordProblem> {
        let len = usize::from(self.byte()?);
        std::str::from_utf8(self.0.take(len)?).map_err(|_| RecordProblem::Field("text"))
    }

    /// A software version: bounded and printable.
    pub(super) fn version(&mut self) -> Result<&'a str, RecordProblem> {
        self.printable_text("version", VERSION_TEXT_BYTES_MAX)
    }

    /// A text that may be shown to people: bounded and printable. `field` names it in errors.
    pub(super) fn printable_text(
        &mut self,
        field: &'static str,
        bytes_max: usize,
    ) -> Result<&'a str, RecordProblem> {
        let text = self.text()?;
        let is_valid = text.len() <= bytes_max && !text.chars().any(char::is_control);
        is_valid.then_some(text).ok_or(RecordProblem::Field(field))
    }

    /// A text after a length field of two bytes. `field` names the text in errors.
    pub(super) fn long_text(
        &mut self,
        field: &'static str,
        bytes_max: usize,
    ) -> Result<&'a str, RecordProblem> {
        let len = usize::from(self.0.u16()?);
        if len > bytes_max {
            return Err(RecordProblem::Field(field));
        }
        std::str::from_utf8(self.0.take(len)?).map_err(|_| RecordProblem::Field(field))
    }

    pub(super) fn flag(&mut self, field: &'static str) -> Result<bool, RecordProblem> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(RecordProblem::Field(field)),
        }
    }

    pub(super) fn node(&mut self) -> Result<NodeId, RecordProblem> {
        NodeId::new(self.text()?).map_err(|_| RecordProblem::Field("id"))
    }

    pub(super) fn zone(&mut self) -> Result<ZoneName, RecordProblem> {
        ZoneName::new(self.text()?).map_err(|_| RecordProblem::Field("zone"))
    }

    pub(super) fn weight(&mut self) -> Result<Weight, RecordProblem> {
        Weight::new(self.0.u32()?).ok_or(RecordProblem::Field("weight"))
    }

    pub(super) fn store(&mut self) -> Result<StoreId, RecordProblem> {
        Ok(StoreId(self.0.u128()?))
    }

    /// A LEB128 number of at most 64 bits in its shortest form.
    pub(super) fn number(&mut self, field: &'static str) -> Result<u64, RecordProblem> {
        let bytes_before = self.0.rest.len();
        let value = self.0.varint().map_err(|problem| match problem {
            RecordProblem::Truncated => problem,
            _ => RecordProblem::Field(field),
        })?;
        let is_shortest = bytes_before - self.0.rest.len() == varint_bytes(value);
        is_shortest.then_some(value).ok_or(RecordProblem::Field(field))
    }

    /// An address that can be reached: neither an unspecified IP address nor port 0.
    pub(super) fn address(&mut self, field: &'static str) -> Result<Option<SocketAddr>, RecordProblem> {
        let is_absent = self.0.rest.first() == Some(&0);
        let address = self.0.address()?;
        let is_reachable = address.is_some_and(|found| !found.ip().is_unspecified() && found.port() != 0);
        (is_absent || is_reachable).then_some(address).ok_or(RecordProblem::Field(field))
    }
}
