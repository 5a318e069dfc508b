use super::*;

const NGINX: Dialect = Dialect::WebDav { hides_dot_names: true };
const S3: Dialect = Dialect::S3;

/// The plan for `METHOD TARGET`, and headers like `|name: value`, in a few words.
fn plan(dialect: Dialect, key: &str, request: &str) -> String {
    let mut lines = request.split('|');
    let (method, target) = lines.next().unwrap().split_once(' ').unwrap();
    let fields = Vec::from_iter(lines.map(|line| line.split_once(": ").unwrap()));
    let field = |name: HeaderName| {
        fields.iter().filter(move |(own, _)| name == *own).map(|(_, value)| value.as_bytes())
    };
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let is_collection = fields.contains(&("is", "collection"));
    let head = RequestHead { method: &method.parse().unwrap(), path, query, field, is_collection };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let request = match PathRules::new(dialect, key.parse().unwrap()).plan(&head) {
        Ok(Plan::Keyed(request)) => request,
        Ok(other) => return format!("{other:?}"),
        Err(refusal) => return refusal.status.as_str().to_owned(),
    };
    let access = match &request.access {
        Access::Read => "read".to_owned(),
        Access::WriteValue(path) => format!("value {}", text(path)),
        Access::WriteValues(_) => unreachable!("a head names at most two paths"),
        Access::WriteKey(key) => format!("key {}", text(key)),
        Access::Rename(from, to) => format!("{} to {}", text(from), text(to)),
    };
    match request.preparation {
        Preparation::None => access,
        Preparation::ExamineCollection => format!("{access}, examined"),
        Preparation::CreateCollection(path) => format!("{access}, in {}", text(&path)),
        Preparation::ExamineCollectionOfPool => format!("{access}, examined everywhere"),
        Preparation::ReadBatchDelete => format!("{access}, batch"),
        Preparation::Upload(step) => format!("{access}, {step:?}"),
    }
}

fn check(dialect: Dialect, key: &str, table: &[(&str, &str)]) {
    for (request, expected) in table {
        assert_eq!(plan(dialect, key, request), *expected, "{request}");
    }
}

#[test]
fn request_about_several_whole_paths_is_refused() {
    let table = [
        ("GET /a/b", "read"),
        ("PUT /a%20b+c?x=1", "value /a b+c"),
        ("PUT /a/b%2Fc", "value /a/b/c, in /a/b/"),
        ("POST /a", "value /a"),
        ("DELETE /a", "value /a, examined everywhere"),
        ("DELETE /a|is: collection", "501"),
        ("DELETE /a/", "501"),
        ("DELETE /a%2f", "501"),
        ("GET /", "501"),
        ("PROPFIND /a/|depth: 1", "501"),
        ("PROPFIND /a", "read, examined everywhere"),
        ("PROPFIND /a|depth: 0", "read"),
        ("MKCOL /a", "Created"),
        ("MOVE /a|destination: http://host/b", "501"),
        ("COPY /a|destination: /a/", "501"),
        ("OPTIONS /", "OwnStore"),
        ("GET /|user-agent: ringway-health-check", "OwnStore"),
        ("PUT /a|user-agent: ringway-health-check", "value /a"),
    ];
    check(NGINX, "/{path...}", &table);
}

#[test]
fn request_within_one_key_notes_all_that_it_may_change() {
    let table = [
        ("PROPFIND /users/7/|depth: 1", "read"),
        ("PROPFIND /users/|depth: 1", "501"),
        ("PUT /users/7/a/b", "value /users/7/a/b, in /users/"),
        ("MKCOL /users/7/a", "value /users/7/a/, in /users/"),
        ("DELETE /users/7/a", "value /users/7/a, examined"),
        ("DELETE /users/7/a|is: collection", "key /users/7/a"),
        ("POST /users/7/a", "key /users/7"),
        ("MOVE /users/7/a|destination: https://host:1/users/%37/b?x", "/users/7/a to /users/7/b"),
        ("COPY /users/7/a/|destination: /users/7/b/", "key /users/7/b"),
        ("MOVE /users/7/a|destination: /users/7/b|destination: /users/7/c", "key /users/7"),
        ("MOVE /users/7/a|destination: /users/70/b", "501"),
        ("MOVE /users/7/a|destination: /users/7/b|destination: /users/8/b", "501"),
        ("MOVE /users/7/a|destination: /users/7/../8/b", "400"),
        ("MOVE /users/7/a|destination: http://host", "501"),
    ];
    check(NGINX, "/users/{id}/**", &table);
}

#[test]
fn write_that_no_move_could_carry_is_refused() {
    let table = [
        ("PUT /7/.hidden", "501"),
        ("MKCOL /%2egit", "501"),
        ("MOVE /7/a|destination: /7/.a", "501"),
        ("LOCK /7/a", "501"),
        ("PROPPATCH /7/a", "501"),
        ("GET /7/.hidden", "read"),
    ];
    check(NGINX, "/{id}/**", &table);
    check(
        Dialect::WebDav { hides_dot_names: false },
        "/{path...}",
        &[("PUT /.a", "value /.a"), ("PUT /a/.davfs.tmp1", "501")],
    );
    check(Dialect::Plain, "/{path...}", &[("PUT /a%0Ab", "501"), ("PUT /a/.b", "value /a/.b")]);
    check(Dialect::Plain, "/{id}/**", &[("MKCOL /7/a", "501"), ("PROPFIND /7/", "501")]);
}

#[test]
fn marker_is_unreachable_in_every_spelling() {
    let paths = [
        "/ringway-marker/.id",
        "/ringway-marker",
        "/Ringway-Marker/",
        "/%72ingway-marker%2f.id",
        "//ringway-marker/.id",
        "/./ringway-marker/.id",
        "/a/../ringway-marker/.id",
        "/a/%2e%2e/ringway-marker/.id",
    ];
    for (dialect, key) in [(NGINX, "/{path...}"), (Dialect::Plain, "/{path...}"), (S3, "/{bucket}/**")] {
        for method in ["GET", "PUT", "DELETE"] {
            for path in paths {
                let plan = plan(dialect, key, &format!("{method} {path}"));
                assert!(
                    ["400", "403", "501"].contains(&plan.as_str()),
                    "{method} {path} at {dialect:?}: {plan}"
                );
            }
        }
        for path in paths {
            let plan = plan(dialect, key, &format!("GET {path}|user-agent: ringway-health-check"));
            assert!(["400", "403"].contains(&plan.as_str()), "check of {path} at {dialect:?}: {plan}");
        }
    }
}

#[test]
fn batch_delete_notes_exactly_its_objects() {
    let access = |keys: &[&str]| {
        let objects = Vec::from_iter(keys.iter().map(|key| format!("\n <Object><Key>{key}</Key></Object>")));
        let body = format!("<Delete xmlns='urn:s3'><Quiet>true</Quiet>{}</Delete>", objects.concat());
        access_of_batch_delete(b"/b", body.as_bytes())
    };
    let paths = ["/b/a/b", "/b/ x & y ", "/b/<ü>\r"].map(|path| path.as_bytes().into());
    assert_eq!(
        access(&["a/b", " x &amp; y ", "<![CDATA[<ü>]]>&#13;"]),
        Ok(Access::WriteValues(paths.into()))
    );
    assert_eq!(access(&["a", "x/../a"]), Ok(Access::WriteKey(b"/b"[..].into())));
    assert_eq!(access(&["<a"]).unwrap_err().status, 400);
}

#[test]
fn s3_request_stays_within_its_bucket() {
    let table = [
        ("GET /", "501"),
        ("GET /b?list-type=2", "read"),
        ("PUT /b/", "value /b"),
        ("DELETE /b", "key /b"),
        ("POST /b?delete", "key /b, batch"),
        ("PUT /b/dir/", "value /b/dir/"),
        ("PUT /b/a//c", "value /b/a//c"),
        ("POST /b/a?uploads", "value /b/a, Begin"),
        ("PUT /b/a?partNumber=1&uploadId=7", "value /b/a, Part"),
        ("POST /b/a?uploadId=7", "value /b/a, End"),
        ("DELETE /b/a?uploadId=7", "value /b/a, End"),
        ("PUT /b/a|x-amz-copy-source: b/c", "value /b/a"),
        ("PUT /b/a|x-amz-copy-source: %2Fb%2Fc", "value /b/a"),
        ("PUT /b/a|x-amz-copy-source: /bb/c", "501"),
        ("PUT /b/a|x-amz-copy-source: /b/../other/c", "501"),
        ("PUT /b/a?X-Amz-Copy-Source=other%2Fc", "501"),
        ("PUT /b/a|x-amz-acl: private", "value /b/a"),
        ("PUT /b/a|x-amz-acl: public-read", "501"),
        ("PUT /b/a?acl", "501"),
        ("POST /b", "501"),
        ("DELETE /b/a/|x-minio-force-delete: true", "key /b"),
        ("PUT /b?versioning=", "501"),
        ("PUT /b/?analytics&id=1", "501"),
        ("DELETE /b?tagging", "key /b"),
        ("PUT /b|x-amz-bucket-object-lock-enabled: false", "value /b"),
        ("PUT /b|x-amz-bucket-object-lock-enabled: True", "501"),
        ("PUT /b/a?x-id=PutObject&X-Amz-Meta-Note=&Expires=1", "value /b/a"),
        ("POST /b/a?uploads|x-amz-tagging: a=b", "501"),
        ("PUT /b/a?X-Amz-Grant-Read=id%3D1", "501"),
        ("PUT /b/n/.uploads/a", "501"),
        ("PUT /b/n.versions/a", "501"),
        ("PUT /b.versions/a.versions", "value /b.versions/a.versions"),
    ];
    check(S3, "/{bucket}/**", &table);
}
