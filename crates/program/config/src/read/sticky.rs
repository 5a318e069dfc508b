//! `sticky_cookie:` of a route's key: the cookie that keeps a client at one server.

use std::time::Duration;

use ringway_proxy::{SameSite, StickyCookie};

use super::policy::cookie_name;
use crate::problem::echo;
use crate::section::Section;

/// Longest life of a cookie: 400 days, as in browsers.
const MAX_AGE_MAX: Duration = Duration::from_secs(400 * 24 * 3_600);

/// Reads `sticky_cookie: NAME`, or a mapping with `name` and other settings.
pub(super) fn read(key: &Section<'_>) -> Option<StickyCookie> {
    let field = key.field("sticky_cookie")?;
    if !field.is_mapping() {
        return cookie_name(key, "sticky_cookie", "visit").map(|name| StickyCookie::new(&name));
    }
    let section = field.section(&[
        "name",
        "max_age",
        "same_site",
        "secure",
        "domain",
        "path",
        "partitioned",
        "private",
    ])?;
    section.required("name", "a name that no backend uses for a cookie", "browsers keep cookies by name")?;
    let mut cookie = StickyCookie::new(&cookie_name(&section, "name", "visit")?);
    let mut max_age = Duration::ZERO;
    let because = "without the cookie a client gets a new backend; 0s keeps it until the browser is closed";
    section.time("max_age", &mut max_age, Duration::ZERO..=MAX_AGE_MAX, because);
    cookie.max_age = Some(max_age).filter(|max_age| !max_age.is_zero());
    let choices = [("lax", SameSite::Lax), ("strict", SameSite::Strict), ("none", SameSite::None)];
    let because = "it says on which requests from other sites browsers send the cookie";
    cookie.same_site = section.choice("same_site", &choices, because).unwrap_or_default();
    section.flag("secure", &mut cookie.secure, "browsers then send the cookie over TLS only");
    if section.field("domain").is_some() {
        cookie.domain = Some(domain(&section)?);
    }
    if section.field("path").is_some() {
        cookie.path = Some(path(&section)?);
    }
    let because = "browsers then keep the cookie in a frame of another site; that needs `same_site: none`";
    section.flag("partitioned", &mut cookie.is_partitioned, because);
    section.flag(
        "private",
        &mut cookie.is_private,
        "shared caches then store no response that sets the cookie",
    );
    let has_path = cookie.path.as_ref().is_some_and(|path| path != "/");
    if cookie.is_for_host_only() && (cookie.domain.is_some() || has_path) {
        section
            .warn(
                if has_path { "path" } else { "domain" },
                "is left out, because the name begins with `__Host-`",
            )
            .accepted("`__Secure-` as the prefix, or neither `domain` nor `path`")
            .because("browsers would drop the cookie")
            .remedy("take it out, or change the name");
    }
    Some(cookie)
}

fn path(section: &Section<'_>) -> Option<String> {
    section.has_pattern("path", "^/");
    let (text, _) = section.text("path")?;
    if StickyCookie::is_path(text) {
        return Some(text.to_owned());
    }
    section
        .refuse("path", format!("`{}` is not the path of a cookie", echo(text)))
        .accepted("a path like `/shop`, without patterns")
        .because("browsers send the cookie with requests for this path and all below it")
        .remedy("correct it, or take the line out: the cookie is then for all paths");
    None
}

fn domain(section: &Section<'_>) -> Option<String> {
    section.has_pattern("domain", "^[0-9A-Za-z.-]+$");
    let (text, _) = section.text("domain")?;
    if !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-')) {
        return Some(text.to_owned());
    }
    section
        .refuse("domain", format!("`{}` is not a domain", echo(text)))
        .accepted("a domain like `shop.example`, without a port")
        .because("browsers drop a cookie of another domain")
        .remedy("correct it, or take the line out: the cookie is then for the host of the request");
    None
}
