//! The query of a request to the admin listener.

/// The names and values of a query. Values are still percent-encoded, because a key need not be text.
pub(crate) fn parameters(query: Option<&str>) -> impl Iterator<Item = (&str, &str)> {
    let pairs = query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// The value of the only parameter that a path takes. `placeholder` stands for the value in the error.
///
/// *Errors*: the query has another parameter.
pub(crate) fn only_parameter<'q>(
    query: Option<&'q str>,
    name: &str,
    placeholder: &str,
) -> Result<Option<&'q str>, String> {
    let mut found = None;
    for (other, value) in parameters(query) {
        if other != name {
            return Err(format!("{other}={value}: this path takes {name}={placeholder}, and nothing else"));
        }
        found = Some(value);
    }
    Ok(found)
}
