//! Whether a request fits a `match`, if servers read that request in different ways.
//!
//! A guard holds if it fits any reading. An exception holds only if it fits all of them.

use http::{HeaderName, Method, header};
use ringway_choice::Reason;

use crate::options::RouteMatch;
use crate::routing::head;
use crate::routing::head::RoutingHead;
use crate::routing::matching::{RouteConditions, ValueCondition, header_values, parameter_values};
use crate::routing::pattern::SEARCHED_BYTES_MAX;
use crate::routing::percent::leniently_decoded;
use crate::routing::template::HostPattern;

/// The requests that a rule or an exception is for. The parts mean the same as in a route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestMatch {
    /// The path, the host and the method.
    pub matching: RouteMatch,
    /// The further conditions.
    pub conditions: RouteConditions,
}

/// In how many readings a condition holds. Several conditions hold as well as the worst one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fit {
    Never,
    Sometimes,
    Always,
}

impl Fit {
    /// From the result in each reading. Without a reading, nothing fits.
    fn of_readings(results: impl IntoIterator<Item = bool>) -> Self {
        results.into_iter().map(Self::of).reduce(Self::or_other_reading).unwrap_or(Self::Never)
    }

    fn of(is_met: bool) -> Self {
        if is_met { Self::Always } else { Self::Never }
    }

    fn or_other_reading(self, other: Self) -> Self {
        if self == other { self } else { Self::Sometimes }
    }
}

impl RequestMatch {
    /// Whether one spelling of the path fits.
    pub(super) fn fits_path(&self, path: &str) -> Result<bool, Reason> {
        match &self.matching.path {
            Some(own) if own.has_pattern() && path.len() > SEARCHED_BYTES_MAX => Err(Reason::ValueTooLong),
            Some(own) => Ok(own.matches(path)),
            None => Ok(true),
        }
    }

    /// How well a request at the listener with this port fits, apart from its path. It lacks the `removed` headers.
    pub(super) fn fit(
        &self,
        head: RoutingHead<'_>,
        port: u16,
        removed: &[HeaderName],
    ) -> Result<Fit, Reason> {
        let mut fit = self.fit_without_headers(head, port)?;
        for (name, condition) in &self.conditions.headers {
            fit = fit.min(fit_of_header(head, name, condition, removed)?);
        }
        Ok(fit)
    }

    pub(super) fn fit_without_headers(&self, head: RoutingHead<'_>, port: u16) -> Result<Fit, Reason> {
        let conditions = &self.conditions;
        let of_port = match port {
            _ if conditions.ports.is_empty() => Fit::Always,
            // Requests come to a Unix socket from a program in front, which may have any port.
            0 => Fit::Sometimes,
            port => Fit::of(conditions.ports.contains(&port)),
        };
        let of_host = self.matching.host.as_ref().map_or(Fit::Always, |host| fit_of_host(host, head));
        let mut fit = of_port.min(of_host).min(self.fit_of_method(head.method));
        for (name, condition) in &conditions.query {
            fit = fit.min(fit_of_parameter(head, name, condition)?);
        }
        Ok(fit)
    }

    pub(super) fn fit_of_method(&self, sent: &Method) -> Fit {
        let single = &self.matching.method;
        let list = &self.conditions.methods;
        let has = |method: &Method| {
            single.as_ref().is_none_or(|own| own == method) && (list.is_empty() || list.contains(method))
        };
        let read = upper_case_method(sent).unwrap_or_else(|| sent.clone());
        if has(sent) {
            Fit::Always
        } else if has(&read) || (read == Method::HEAD && has(&Method::GET)) {
            // Servers run the handler of `GET` for `HEAD`.
            Fit::Sometimes
        } else {
            Fit::Never
        }
    }
}

/// Whether a request that has taken a route by these conditions meets them in every reading.
///
/// A preflight may have taken the route by only naming a header. That leaves the value in doubt, but not the presence,
/// which is no secret.
pub(super) fn is_certain(
    conditions: &RouteConditions,
    head: RoutingHead<'_>,
    removed: &[HeaderName],
) -> bool {
    let mut headers = conditions.headers.iter().filter(|(_, it)| *it != ValueCondition::Present);
    headers.all(|(name, it)| fit_of_header(head, name, it, removed) == Ok(Fit::Always))
        && conditions.query.iter().all(|(name, it)| fit_of_parameter(head, name, it) == Ok(Fit::Always))
}

/// Flask reads `post` as `POST`. `None` if the method is in upper case.
pub(super) fn upper_case_method(sent: &Method) -> Option<Method> {
    if !sent.as_str().contains(char::is_lowercase) {
        return None;
    }
    sent.as_str().to_ascii_uppercase().parse().ok()
}

/// The host without escapes and final dots, if some server reads it in another way than routes do.
pub(super) fn decoded_host(head: RoutingHead<'_>) -> Option<String> {
    let host = head::host(head).filter(|host| host.contains('%') || host.ends_with(".."))?;
    Some(String::from_utf8_lossy(&leniently_decoded(host.as_bytes())).trim_end_matches('.').to_owned())
}

fn fit_of_host(pattern: &HostPattern, head: RoutingHead<'_>) -> Fit {
    let decoded = decoded_host(head);
    Fit::of_readings(head::host(head).into_iter().chain(decoded.as_deref()).map(|host| pattern.matches(host)))
}

fn fit_of_header(
    head: RoutingHead<'_>,
    name: &HeaderName,
    condition: &ValueCondition,
    removed: &[HeaderName],
) -> Result<Fit, Reason> {
    let values = header_values(head, name, removed);
    // The lines of `Cookie` are parts of one list, and every server reads all of them.
    if name == header::COOKIE && matches!(condition, ValueCondition::Matching(_)) {
        return condition.is_met(values).map(Fit::of);
    }
    fit_of_values(condition, values)
}

fn fit_of_parameter(head: RoutingHead<'_>, name: &str, condition: &ValueCondition) -> Result<Fit, Reason> {
    let query = head.uri.query().unwrap_or_default();
    let fit = fit_of_values(condition, parameter_values(query, name))?;
    let Some(split) = split_at_semicolons(query) else { return Ok(fit) };
    let at_semicolons = fit_of_values(condition, parameter_values(&split, name))?;
    Ok(fit.or_other_reading(at_semicolons))
}

/// Perl, and older versions of Go, Python and Rack, also end a parameter at `;`. `None` if the query has none.
fn split_at_semicolons(query: &str) -> Option<String> {
    query.contains(';').then(|| query.replace(';', "&"))
}

/// Of a repeated name, some servers take the first value, and others the last one.
fn fit_of_values(
    condition: &ValueCondition,
    values: impl Iterator<Item = impl AsRef<[u8]>>,
) -> Result<Fit, Reason> {
    if matches!(condition, ValueCondition::Present | ValueCondition::Absent) {
        return condition.is_met(values).map(Fit::of);
    }
    let results: Result<Vec<bool>, _> =
        values.map(|value| condition.is_met(std::iter::once(value))).collect();
    results.map(Fit::of_readings)
}
