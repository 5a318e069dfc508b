//! `rewrite:` of a route: the path that its backends get.

use ringway_proxy::{PassedGuard, PathRewrite, PathTemplate, RouteMatch, RoutingOptions};

use crate::problem::echo;
use crate::section::{Field, Section};

pub(super) fn read(
    route: &Section<'_>,
    matching: &RouteMatch,
    target_bytes_max: usize,
) -> Option<PathRewrite> {
    route.has_pattern("rewrite", "^[/{]");
    let (text, _) = route.text("rewrite")?;
    let is_folder = text.ends_with('/');
    let drops_rest = matching.path.as_ref().is_none_or(|path| {
        let entries = path.to_string();
        let is_open_pattern =
            is_folder && path.has_pattern() && !entries.ends_with('$') && !text.contains('{');
        is_open_pattern || entries.split(' ').any(|entry| entry.ends_with("/**"))
    });
    // One file for all paths is usual.
    if drops_rest && (is_folder || !text.contains('.')) {
        let problem = "replaces the whole path, and not only its prefix";
        // In nginx, a folder takes the rest of the path. Writes of all paths would go to one name here.
        let report =
            if is_folder { route.refuse("rewrite", problem) } else { route.warn("rewrite", problem) };
        report
            .accepted("a rewrite with all parts that the backend needs")
            .because("the rest of the client's path is dropped")
            .remedy("end `match.path` with `/{rest...}`, and write `{rest}` here if the backend needs it");
    }
    route.field("rewrite")?.parsed_by(
        |text| PathRewrite::new(text, matching.path.as_ref(), target_bytes_max),
        "a path with the names of `match`, like `/v2/{id}/{rest}`",
        "backends get this path in place of the client's",
    )
}

/// Refuses a rewrite that leads to a guarded path. `items` are the routes in the file.
pub(super) fn check_guards(items: &[Field<'_>], options: &RoutingOptions) {
    for PassedGuard { route, guard, example } in options.passed_guards() {
        let guarded = &options.routes[guard];
        let has_unknown_paths = guarded.matching.path.as_ref().is_some_and(PathTemplate::has_pattern)
            && guarded.policy.rewrite.is_some();
        let guard = format!("routes[{guard}], `{}`,", echo(&guarded.name));
        if has_unknown_paths && example.is_none() {
            items[route]
                .refuse(format!("`rewrite` may lead to a path that {guard} guards"))
                .accepted("guards in routes without both `pattern` and `rewrite`")
                .because("the backend's paths of such a route are unknown, so its guard cannot hold for another rewrite")
                .remedy("move that guard to `front_door.rules`, with the backend's path as `match`");
            continue;
        }
        let (problem, because) = match example.map(|(sent, result)| (echo(&sent), echo(&result))) {
            Some((sent, result)) => (
                items[route]
                    .refuse(format!("`rewrite` turns `{sent}` into `{result}`, which {guard} guards")),
                "a guarded path would have a second name",
            ),
            None => (
                items[route].warn(format!("`rewrite` may lead to a path that {guard} guards")),
                "the guard then refuses these requests, too",
            ),
        };
        problem.accepted("a rewrite that leads only to open paths").because(because).remedy(
            "put a route for that client's path first, with an error as `answer`; or open it in a route of its own \
             with `rewrite` and `allow`, which may be `[0.0.0.0/0, \"::/0\"]`",
        );
    }
}
