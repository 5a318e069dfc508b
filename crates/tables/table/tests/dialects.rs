//! Table files as programs export them and as people type them.

use std::collections::BTreeSet;

use proptest::prelude::*;
use ringway_table::file::{doubt_of_key, read_rows, read_rows_with_doubts, write_rows};
use ringway_table::{Load, Lookup, Table, Version};

type Rows = Vec<(String, String)>;

fn pools() -> BTreeSet<String> {
    ["north", "south"].map(str::to_owned).into()
}

fn rows_with(text: &str, pools: &BTreeSet<String>) -> Result<Rows, String> {
    let mut rows = Vec::new();
    let add = |_, key: &str, target: &str| {
        rows.push((key.to_owned(), target.to_owned()));
        Ok(())
    };
    // A small buffer splits CR LF.
    let text = std::io::BufReader::with_capacity(3, text.as_bytes());
    read_rows(text, pools, add).map_err(|problem| problem.to_string())?;
    Ok(rows)
}

/// The rows of a file that a proxy accepts.
fn load(text: &str) -> Result<Rows, String> {
    let load = Load { previous: &Table::new(Lookup::Key), pools: &pools(), version: Version(1, 0), bytes: 0 };
    load.read(text.as_bytes()).map_err(|problem| problem.to_string())?;
    rows_with(text, &pools())
}

fn owned(rows: &[(&str, &str)]) -> Rows {
    rows.iter().map(|(key, target)| ((*key).to_owned(), (*target).to_owned())).collect()
}

fn doubts(text: &str) -> Vec<String> {
    let (mut of_keys, mut of_lines) = (Vec::new(), Vec::new());
    let on_row = |_, key: &str, _: &str| {
        of_keys.extend(doubt_of_key(key, &pools()).map(|(cause, _)| cause.to_owned()));
        Ok(())
    };
    let read = read_rows_with_doubts(text.as_bytes(), &pools(), on_row, |doubt| of_lines.push(doubt.cause));
    assert_eq!(read, Ok(()), "{text:?}");
    [of_lines, of_keys].concat()
}

#[test]
fn letters_of_usual_scripts_give_a_doubt_only_if_they_are_encoded_twice() {
    let letters = ['À'..='ț', 'α'..='ω', 'А'..='я', 'א'..='ת', 'Ạ'..='ỹ', '一'..='丿', '가'..='갿'];
    let words = ["CAFÉ®", "VÝŠKA", "JOSÉ’S", "SÃO-JOÃO", "größe", "BODØ–OSLO"].map(str::to_owned);
    for key in letters.into_iter().flatten().map(|letter| format!("a{letter}z")).chain(words) {
        assert_eq!(doubt_of_key(&key, &pools()), None, "{key}");
        let twice: String = key.bytes().map(char::from).collect();
        assert!(doubt_of_key(&twice, &pools()).is_some(), "{key}");
    }
}

#[test]
fn usual_exports_and_typed_maps_are_read_without_a_doubt() {
    for text in [
        "tenant_id,shard_id\nacme,north\nglobex,south\n",
        "Tenant;Pool Name\racme;north\rglobex;south\r",
        "poolName,tenant\r\r\nnorth,acme\r\r\nsouth,globex\r\r\n",
        "tenant,pool,note\nacme,north,\"moved in May\n\n# ask sales\"\nglobex,south,\n",
        "tenant,pool,note,previous\nacme,north,\"a\nb\",south\nglobex,south,,\n",
        "tenant\tnote\tpool\tprevious\nacme\t\tnorth\tsouth\nglobex\tbig\tsouth\tnorth\n",
        "acme|north\nglobex|south\n",
        "tenant_slug,tenant_name,pool\nacme,Acme,north\nglobex,Globex,south\n",
        "tenant,pool,company_name\nacme,north,Acme\nglobex,south,Globex\n",
        "tenant_guid,pool,tenant_name\nacme,north,Acme\nglobex,south,Globex\n",
        "hotel,pool,company\nacme,north,Acme\nglobex,south,Globex\n",
        "pool  host  plan  note\nnorth  acme  gold  big\nsouth  globex  gold  \n",
        "\ttenant pool since note\n\tacme north 2024 big\n\tglobex south 2024\n",
        "tenant,pool,note\nacme,north,big,\nglobex,south\n",
        "\u{feff}acme,north\n\u{feff}# more\n\u{feff}\u{feff}globex,south\n",
        "Tenants\n=======\n| tenant | pool |\n|---|---|\n| acme | north |\n| globex | south |\n",
        "tenant\tnote\tpool\nacme\t\tbig\t\tnorth\nglobex\tsmall\tsouth\t# new\n",
        "acme| north\nglobex| south\n",
        "tenant|pool\nacme|north\nglobex|south\n(2 rows)\n",
        ",tenant,pool\n0,acme,north\n1,globex,south\n",
        ",Unnamed: 0,tenant,pool\n7,3,acme,north\n0,9,globex,south\n",
        "\ttenant\tpool\n0\tacme\tnorth\n1\tglobex\tsouth\n",
        ",pool\nacme,north\nglobex,south\n",
        "\tpool\nacme\tnorth\nglobex\tsouth\n",
        "pool\t\nnorth\tacme\nsouth\tglobex\n",
        "List of all tenants\nAs of May,,\n\ntenant,pool,note\nacme,north,\nglobex,south,\n",
        "acme\tnorth\nglobex  south\n",
        "acme north\t# big\nglobex\tsouth # small\n",
        "acme north;\nglobex south;  # since May\n",
        "acme north; # a, b\n'globex' 'south';\n",
        "# x,north\n#moved to north\nacme,north # big\nglobex,south,# small\n",
        " tenant | pool  \n--------+-------\n acme   | north\n globex | south\n(2 rows)\n\n",
        " tenant | note | pool\n---+---+---\n acme   | a   +| north\n        | b    | \n globex |      | south\n",
        "tenant  note  pool \n------  ----  -----\nacme          north\nglobex  x y   south\n",
        "tenant,pool\n------,----\nacme,north\nglobex,south\n\n(2 rows affected)\n",
        "+---+---+\n| acme | north |\n| globex | south |\n+---+---+\n2 rows in set (0.00 sec)\n",
        "|    | tenant | pool |\n|---:|:--|:--|\n|  0 | acme | north |\n|1|globex|south|",
    ] {
        assert_eq!(load(text), Ok(owned(&[("acme", "north"), ("globex", "south")])), "{text:?}");
        assert_eq!(doubts(text), [""; 0], "{text:?}");
    }
}

#[test]
fn keys_that_resemble_another_dialect_are_kept() {
    for (text, rows) in [
        ("auth0|123 north\n", &[("auth0|123", "north")][..]),
        ("tenant | pool\nauth0|123 | north\n", &[("auth0|123", "north")]),
        ("a | b,north\n", &[("a | b", "north")]),
        ("Shop #1,north\nwww,=Shop #1\n", &[("Shop #1", "north"), ("www", "=Shop #1")]),
        ("db,hold\nb,north\n", &[("db", "hold"), ("b", "north")]),
        (",key,pool\n1,a,north\n,key,pool\n1,b,south\n", &[("a", "north"), ("b", "south")]),
        ("db north;\n", &[("db", "north")]),
        (",name,pool\n1001,Acme,north\n", &[("1001", "north")]),
        (",pool,note\n0,north,a\n1,south,b\n", &[("0", "north"), ("1", "south")]),
    ] {
        assert_eq!(load(text), Ok(owned(rows)), "{text:?}");
    }
}

#[test]
fn file_with_two_meanings_is_refused_with_its_cause() {
    let endless = format!("tenant,pool,note\na,north,\"{}", "x\n".repeat(200));
    for (text, cause) in [
        (
            "tenant,pool,note\na,north,\"big\nb,south,5\"\n",
            "line 2: a quote is not closed on its line, and hides",
        ),
        ("tenant,note,pool\na,\"big,north\nb,5\",south\n", "hides the row"),
        ("tenant,pool,note\na,north,\"big\n", "line 2: a quote is not closed before the end"),
        ("tenant,pool,note\n\"a\nb\",north,\n", "has a line break"),
        (&endless, "within 100 lines"),
        ("tenant,note,pool\na,was,south,north\n", "unclear"),
        ("pool|tenant\nnorth|auth0|1\n", "unclear"),
        ("a|north\n(2 rows)\n", "line 2: the footer counts 2 rows, but 1"),
        ("tenant,region\na,north\n", "name the column of pools `pool`"),
        ("tenant | region\n---+---\na | north\n", "name the column of pools `pool`"),
        ("a|nrth\nb|south\n", "line 1: `a`: there is no pool `nrth`"),
        ("a,north\ntenant,pool\nb,south\n", "header of a further export"),
        ("tenant,pool,old\na,north,south\ntenant,old,pool\nb,north,south\n", "line 3: this header differs"),
        ("sep=;\na;north\nsep=;\nb;south\n", "line 3: `sep=` begins a further export"),
        ("a,nrth\ntenant,pool\nb,south\n", "line 1: `a`: there is no pool `nrth`"),
        ("Exported,2024\ntenant,pool\nb,south\n", "if it is a title, begin it with `# `"),
        ("1,a,west\nid,tenant,pool\n2,b,south\n", "more than two columns"),
        ("tenant;pool\na;west\ntenant,pool\nb,north\n", "line 2: `a`: there is no pool `west`"),
        ("Pool Name,Shop Name\nwest,A B\npool,shop\nnorth,b\n", "there is no pool `west`"),
        ("Tenants of May\ntenant,pool\na,west\n", "line 3: `a`: there is no pool `west`"),
        ("tenant pool\na west\ntenant pool\nb north\n", "line 2: `a`: there is no pool `west`"),
        (
            "tenant,pool,old\na,north,southtenant,old,pool\nb,north,south\n",
            "line 2: the line ends in a header",
        ),
        ("pool|tenant|note\nnorth|auth0|1|\n", "unclear"),
        ("host  note  pool\n--------  ----\na         north\n", "does not have 3 cells"),
        ("pool   key\n-----  ---\nnorth  a  pool   key\n-----  ---\nsouth  b\n", "line 3: a rule follows"),
        ("+---+\n| pool  | host +---+---+\n| pool  | host |\n+---+---+\n| north | a |\n+---+---+\n", "line "),
        ("1,acme,Region north\n", "more than two columns"),
        ("map $host $pool {\n  a north;\n}\n", "line 1: `map … {` begins a block"),
        ("hostnames;\na north;\n", "line 1: `hostnames` is a setting"),
        ("a north;\ninclude /etc/more.map;\n", "line 2: `include` is a directive"),
        ("a,north\r\r\rb\r", "line 4: `b` names no pool"),
    ] {
        let problem = load(text).expect_err(text);
        assert!(problem.contains(cause), "{text:?}: {problem}");
    }
}

#[test]
fn line_that_is_probably_misread_gives_a_doubt() {
    for (text, cause) in [
        ("#general,north\n", "read as a comment"),
        ("\"a\" north\n#general north\n", "read as a comment"),
        ("acme: north\n", "punctuation"),
        ("acme =>\tnorth\n", "an arrow"),
        ("acme-> north\n", "an arrow"),
        ("caf\\303\\251,north\n", "an escape"),
        ("caf\\xc3\\xa9,north\n", "an escape"),
        ("caf\\u00e9,north\n", "an escape"),
        ("x\\U0001f600,north\n", "an escape"),
        ("Ã„rzte,north\n", "Latin-1"),
        ("oâ€™neil,north\n", "Latin-1"),
        ("MÄšSTO,north\n", "Latin-1"),
        ("braÈ™ov,north\n", "Latin-1"),
        ("viá»‡t,north\n", "Latin-1"),
        ("Acmeâ„¢,north\n", "Latin-1"),
        ("Ð¼Ð¸Ñ€,north\n", "Latin-1"),
        ("í•œ,north\n", "Latin-1"),
        ("cittÃ\u{a0},north\n", "Latin-1"),
        ("Łódź cafÃ©,north\n", "Latin-1"),
        ("cafÃ©,north\n", "Latin-1"),
        ("straÃŸe,north\n", "Latin-1"),
        ("Å¡koda,north\n", "Latin-1"),
        ("region,tenant_name,pool\neu,acme,north\n", "not from `tenant_name`"),
        ("created_at,account,pool\n2024-01-02,acme,north\n", "not from `account`"),
        ("pool,region,account\nnorth,eu,acme\n", "not from `account`"),
        ("plan;pool;ShopId\ngold;north;17\n", "not from `ShopId`"),
        ("tenant_region,tenant_slug,pool\neu,acme,north\n", "not from `tenant_slug`"),
        ("created_at,workspace_id,pool\n2024-01-02,acme,north\n", "not from `workspace_id`"),
        ("tenant,pool,,tenant,pool\nacme,north,,globex,north\n", "only one of the columns"),
        ("owner_email,account_id,pool\na@b.example,acme,north\n", "not from `account_id`"),
        ("email,account_id,pool\na@b.example,acme,north\n", "not from `account_id`"),
        ("plan;ShopId;pool\ngold;17;north\n", "not from `ShopId`"),
        ("acme →,north\n", "an arrow"),
        ("• acme, north\n", "a bullet"),
        ("+ acme;north\n", "a bullet"),
        ("\u{f0b7} acme;north\n", "a bullet"),
        ("acme ➡\u{fe0f};north\n", "an arrow"),
        ("tenant\tPool Name\tnote\nacme\tnorth\tx y\nglobex\tnorth 2\tbig\n(2 rows)\n", "do not stand under"),
        ("tenant\t\tpool\told\tnote\numbrella-corp\t\tsouth\tleft\n", "do not stand under"),
        ("tenant\t\tpool\told\numbrella-corp\t\tsouth\n", "do not stand under"),
        (
            "tenant\t\tpool\told\tlast note\nacme\t\tnorth\tsouth\tbig one\nglobex-europe\t\tsouth\tleft us\n",
            "do not stand under",
        ),
        ("tenant\tpool\tmy note\nacme\tnorth\tx y\nglobex\tnorth 2\tbig\n(2 rows)\n", "do not stand under"),
        ("tenant\tpool\tmy note\nacme\tnorth\tx y\nglobex\tsouth east\n", "do not stand under"),
        ("tenant\t\tpool\tmy note\nacme\t\tnorth\tx y\nglobex\tnorth b\tbig\n", "do not stand under"),
        ("'acme' north\n", "quotes"),
        ("default north;\n", "no default"),
        ("~^a north;\n", "no pattern"),
        ("\\N\tnorth\n", "missing value"),
        ("1.23E+11,north\n", "reformatted"),
        ("1001.0,north\n", "reformatted"),
        ("1000.000000,north\n", "reformatted"),
        ("1.000;north\n", "reformatted"),
        ("1.0E3,north\n", "reformatted"),
        ("ï»¿acme,north\n", "byte order mark"),
        ("tenant pool previous\nglobex  south\n", "do not stand under"),
        ("tenant\tpool\tmy note\nacme\tnorth\nglobex\t\tsouth was full\n", "do not stand under"),
        ("pool tenant note\nsouth  globex\n", "do not stand under"),
        ("pool   tenant    note\nsouth  Blue Sky\n", "do not stand under"),
        ("tenant    pool   previous\n東京商事         south\n", "do not stand under"),
        ("tenant  pool   previous  note\nglobex         south     \"a b\"\n", "do not stand under"),
        ("a,north\nb\u{feff},north\n", "invisible"),
        ("pool\ttenant\nnorth\tAcme\tInc\n", "more fields than the header"),
        ("tenant\tnote\tpool\tprevious\nacme\t\tnorth\tsouth\tx\n", "more fields than the header"),
        ("tenant,pool,note\na,north,bigb,south,small\n", "more fields than the header"),
        ("acme north # was,south\n", "name of a pool"),
        ("\"\",\"tenant\",\"pool\"\n\"1\",\"a\",\"north\"\n", "skipped as row numbers"),
        ("index,host,pool\n0,a,north\n1,b,south\n", "skipped as row numbers"),
        ("| index | host | pool |\n|---|---|---|\n| 0 | a | north |\n", "skipped as row numbers"),
        ("acme,pod,# big\nglobex,south\n", "read as a header"),
        (",index,pool\n0,a,north\n1,b,south\n", "not from `index`"),
        ("id,index,pool\n1,a,north\n2,b,south\n", "serial numbers"),
        ("level_0;pool;index\n0;north;a\n", "not from `index`"),
        (",Unnamed: 0,pool\n0,a,north\n", "without a name"),
        (",,pool\n0,a,north\n", "without a name"),
        ("Index,region,pool\n7,eu,north\n", "without a name"),
        (",tenant,pool\n7,a,north\n3,b,north\n", "without a name"),
        ("id,name,pool\n5,a,north\n6,b,north\n", "serial numbers"),
        ("id,shop,pool\n4,a,north\n1,b,north\n", "not from `shop`"),
        ("id,tenant_name,pool\n1,a,north\n4,b,north\n", "not from `tenant_name`"),
        (",name,pool\n0,System,north\n1001,Acme,south\n", "skipped as row numbers"),
        ("1:acme,north\n3:globex,south\n", "line numbers"),
        ("tenant  pool   previous\nglobex         south\n", "do not stand under"),
        ("tenant  pool previous\n  acme north    south\nglobex          south\n", "do not stand under"),
        ("tenant   pool   previous\no'brien         south\n", "do not stand under"),
        ("pool   tenant  owner\nsouth          bob\n", "do not stand under"),
        ("tenant  plan  pool\nBig Co        south\n", "do not stand under"),
        ("tenant  plan  pool\nacme    pro   south\n#news   pro   north\n", "read as a comment"),
        ("b'acme',north\n", "quotes"),
        (&format!("tenant,cluster,old\n{}z,north,south\n", "a,north,north\n".repeat(200)), "not from `old`"),
        ("pool,tenant\nnorth,acme #big\n", "has a comment"),
        ("name,tenant,pool\nAcme,a,north\n", "not from `tenant`"),
        ("tenant,shard,new_shard\na,north,south\n", "not from `new_shard`"),
        ("tenant,shard,location\na,nrth,south\n", "not from `shard`"),
        ("pool,tenant\nnorth,Acme, Inc\n", "read as `Acme`"),
        ("pool,tenant,plan\nnorth,Acme, Inc,gold\n", "read as `Acme`"),
        ("pool,tenant\nnorth,acme\nsouth,glob", "may be cut off"),
        ("acme,pod\nglobex,south\n", "read as a header"),
        ("shard,count,tenant\nnorth,12,acme\nsouth,7,globex\n", "not from `tenant`"),
        ("acme\\_eu,north\n", "an escape"),
        ("madrid,Pod\nglobex,south\n", "read as a header"),
        ("Hotel Name   Pool\nGrand Hotel   north\n", "read as several columns"),
        ("a,north\n#general,south # chat\n", "read as a comment"),
        ("tenant pool note\na north big\n#general south chat\n", "read as a comment"),
        ("pool,tenant\nnorth,acme # moved\n", "has a comment"),
        ("acme\\r,north\n", "an escape"),
        ("www.harbo…,north\n", "shortened"),
        ("a nrth\ntenant,pool\nb,south\n", "skipped as a title"),
        ("a,no rth\ntenant,pool\nb,south\n", "skipped as a title"),
        ("Pool list\ntenant,pool,note\nb,south,\n", "skipped as a title"),
        ("pool,tenant,note\nnorth,Acme, Inc,\"a\nb\"\n", "read as `Acme`"),
        ("pool,tenant\nnorth,Acme, Inc", "more fields than the header"),
        ("tenant,note,pool,previous\nacme,north,south\n", "fewer fields than the header"),
        ("host,pool\na,north\ntenant,shard\n", "looks like a header"),
        ("tenant  pool   note\n------  -----  ----\na       north  x   b       south  y\n", "more fields"),
    ] {
        let found = doubts(text);
        assert!(found.len() == 1 && found[0].contains(cause), "{text:?}: {found:?}");
    }
}

proptest! {
    /// The doubt must hold for shards and ranges, too.
    #[test]
    fn row_numbers_of_any_name_and_order_never_become_keys_silently(
        name in "|index|idx?|rowid|row_number|No\\.?|Column1|user_count|[qxzX]{1,4}",
        keys in "tenant|hotel|Hotel Name|bucket",
        numbers in prop::collection::vec("[0-9]{1,3}\\.?", 2),
        (has_index, is_pool_last) in any::<(bool, bool)>(),
    ) {
        let lines = [["", &name, &keys, "pool"], ["0", &numbers[0], "a", "north"], ["1", &numbers[1], "b", "south"]];
        let text = String::from_iter(lines.map(|mut cells| {
            cells.swap(2, if is_pool_last { 2 } else { 3 });
            cells[usize::from(!has_index)..].join(",") + "\n"
        }));
        let mut is_doubted = false;
        let _ = read_rows_with_doubts(text.as_bytes(), &pools(), |_, _, _| Ok(()), |it| is_doubted |= !it.is_about_numbers);
        prop_assert!(is_doubted || !load(&text).is_ok_and(|rows| rows[0].0 != "a"), "{text}");
    }
}

/// A table as one program writes it, and the test for a key that the program cannot represent.
struct Written {
    text: String,
    is_beyond_dialect: fn(&str) -> bool,
}

/// `cells` has the header as its first row.
fn exports(cells: &[Vec<String>], end: &str) -> Vec<Written> {
    let mut written = Vec::new();
    for separator in *b",;\t|" {
        for style in [csv::QuoteStyle::Necessary, csv::QuoteStyle::Always] {
            for has_index in [false, true] {
                let terminator = if end == "\r\n" {
                    csv::Terminator::CRLF
                } else {
                    csv::Terminator::Any(end.as_bytes()[0])
                };
                let mut builder = csv::WriterBuilder::new();
                builder.delimiter(separator).quote_style(style).terminator(terminator);
                let mut writer = builder.from_writer(Vec::new());
                for (at, row) in cells.iter().enumerate() {
                    let index = at.checked_sub(1).map_or(String::new(), |number| number.to_string());
                    writer.write_record(has_index.then_some(&index).into_iter().chain(row)).expect("memory");
                }
                let text = String::from_utf8(writer.into_inner().expect("memory")).expect("UTF-8");
                written.push(Written { text, is_beyond_dialect: |_| false });
            }
        }
    }
    written
}

fn drawings(cells: &[Vec<String>], end: &str) -> Vec<Written> {
    let width = |at: usize| cells.iter().map(|row| row[at].chars().count()).max().unwrap_or_default();
    let widths: Vec<usize> = (0..cells[0].len()).map(width).collect();
    let draw = |[left, middle, right]: [&str; 3], row: &[String]| {
        let padded: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{:width$}", cell.replace('\n', " ")))
            .collect();
        format!("{left}{}{right}{end}", padded.join(middle))
    };
    let rule = |joints, stroke: &str| {
        draw(joints, &widths.iter().map(|width| stroke.repeat(*width)).collect::<Vec<_>>())
    };
    let table = |bars, rule: &str| {
        let rows: String = cells[1..].iter().map(|row| draw(bars, row)).collect();
        format!("{}{rule}{rows}", draw(bars, &cells[0]))
    };
    let (frame, count) = (["| ", " | ", " |"], cells.len() - 1);
    let (border, line) = (rule(["+-", "-+-", "-+"], "-"), rule(["├─", "─┼─", "─┤"], "─"));
    let (top, bottom) = (rule(["┌─", "─┬─", "─┐"], "─"), rule(["└─", "─┴─", "─┘"], "─"));
    let has_bar = |key: &str| key.contains('|');
    let psql = table([" ", " | ", ""], &rule(["-", "-+-", "-"], "-"));
    let columns = ["", "  ", ""];
    vec![
        Written { text: format!("{psql}({count} rows){end}"), is_beyond_dialect: has_bar },
        Written { text: format!("{border}{}{border}", table(frame, &border)), is_beyond_dialect: has_bar },
        Written { text: table(frame, &rule(frame, "-")), is_beyond_dialect: has_bar },
        Written {
            text: format!("{top}{}{bottom}", table(["│ ", " │ ", " │"], &line)),
            is_beyond_dialect: |_| false,
        },
        Written { text: table(columns, &rule(columns, "-")), is_beyond_dialect: |_| false },
    ]
}

fn without_header(rows: &Rows, end: &str) -> Vec<Written> {
    let quoted = |text: &str| match text.contains([' ', '"', ',', ';', '|', '#', '\'']) {
        true => format!("\"{}\"", text.replace('"', "\"\"")),
        false => text.to_owned(),
    };
    let lines = |separators: &[&str], tail: &str| {
        let line = |((key, target), separator): (&(String, String), _)| {
            format!("{}{separator}{}{tail}{end}", quoted(key), quoted(target))
        };
        Written {
            text: rows.iter().zip(separators.iter().cycle()).map(line).collect(),
            is_beyond_dialect: |_| false,
        }
    };
    let list = rows.iter().map(|(key, target)| format!("{key}|{target}{end}")).collect();
    vec![
        lines(&[","], ""),
        lines(&[" ; "], ""),
        lines(&["\t", "  ", " \t\t"], ""),
        lines(&[" ", "\t"], "; # a, b"),
        Written { text: list, is_beyond_dialect: |key| key.contains(['|', '"']) },
    ]
}

/// The header and the rows of a table, with these columns of key, pool and note.
fn cells_of(table: &[(String, String, &str)], order: &[usize], pool_name: &str) -> Vec<Vec<String>> {
    let body = table.iter().map(|(key, target, note)| [key.as_str(), target, note]);
    let rows = [["tenant", pool_name, "note"]].into_iter().chain(body);
    rows.map(|row| order.iter().map(|at| row[*at].to_owned()).collect()).collect()
}

#[test]
fn box_that_is_cut_off_gives_all_rows_or_is_refused_also_before_another_box() {
    let table = ["a", "b", "c"].map(|key| (key.to_owned(), "north".to_owned(), "big"));
    let boxes = |table| {
        let all = drawings(&cells_of(table, &[0, 1, 2], "pool"), "\n").into_iter().map(|it| it.text);
        all.filter(|text| text.starts_with(['+', '┌']))
    };
    for (text, next) in boxes(&table[..2]).zip(boxes(&table[2..])) {
        for (at, _) in text.char_indices().skip(1) {
            assert_eq!(load(&text[..at]).map_or(2, |rows| rows.len()), 2, "{}", &text[..at]);
        }
        let cut = &text[..=text.trim_end().rfind('\n').expect("several lines")];
        for text in [cut.to_owned(), format!("{cut}{next}")] {
            assert!(load(&text).expect_err(&text).contains("the box has no closing line"), "{text}");
        }
    }
}

#[test]
fn box_that_ends_with_an_inner_rule_is_refused() {
    let cut = "┌──┬──┐\n│ key │ pool │\n├──┼──┤\n│ a │ north │\n├──┼──┤\n";
    let whole = format!("{cut}│ b │ south │\n└──┴──┘\n");
    assert_eq!(load(&whole), Ok(owned(&[("a", "north"), ("b", "south")])));
    for text in [cut.to_owned(), cut.replace('├', "╞"), format!("{cut}{}", whole.replace(" a ", " c "))] {
        assert!(load(&text).expect_err(&text).contains("the box has no closing line"), "{text}");
    }
}

#[test]
fn header_with_the_name_of_a_pool_is_a_header_if_drawn_and_else_gives_a_doubt() {
    let pools = ["db", "north"].map(str::to_owned).into();
    let table = [("a", "db"), ("b", "north")].map(|(key, pool)| (key.to_owned(), pool.to_owned(), ""));
    for order in [&[0, 1][..], &[1, 0], &[0, 2, 1]] {
        for Written { text, .. } in drawings(&cells_of(&table, order, "db"), "\n") {
            let rows = owned(&[("a", "db"), ("b", "north"), ("a", "db"), ("b", "north")]);
            assert_eq!(rows_with(&text.repeat(2), &pools), Ok(rows), "{text}");
        }
    }
    for (text, count) in [
        ("host,db\na,north\n", 1),
        ("shop_id db\n", 1),
        ("acme,db\n", 0),
        ("host,north\n", 0),
        ("key,pool\nhost,db\n", 0),
    ] {
        let mut found = 0;
        read_rows_with_doubts(text.as_bytes(), &pools, |_, _, _| Ok(()), |_| found += 1).expect(text);
        assert_eq!(found, count, "{text:?}");
    }
}

#[test]
fn last_column_of_notes_may_name_a_pool_or_be_missing_and_gives_a_doubt() {
    for text in [
        "tenant,plan,pool,note\nacme,gold,north,was in west, south\n",
        "tenant plan pool Comment\nacme gold north south before\n",
        "tenant previous pool notes\nacme south north\n",
    ] {
        assert_eq!((load(text), doubts(text).len()), (Ok(owned(&[("acme", "north")])), 1), "{text}");
    }
}

#[test]
fn row_with_an_unknown_pool_is_no_header_because_of_its_note() {
    let text = "tenant,pool,note\nacme,west,first tenant of this pool\n";
    assert_eq!(rows_with(text, &pools()), Ok(owned(&[("acme", "west")])));
}

#[test]
fn column_named_index_has_the_keys_unless_the_next_one_is_named_like_keys() {
    let text = "index,region,pool\n0,eu,north\n1,us,south\n";
    assert_eq!((load(text), doubts(text).len()), (Ok(owned(&[("0", "north"), ("1", "south")])), 1));
    assert_eq!(load(&text.replace("region", "shop")), Ok(owned(&[("eu", "north"), ("us", "south")])));
}

/// Rows with notes. Keys have the separators and quotes of all dialects.
fn table() -> impl Strategy<Value = Vec<(String, String, &'static str)>> {
    let keys = prop::collection::btree_set("[a-cé0-9]([a-c ,;|\"'#.-]{0,5}[a-c0-9])?", 1..24);
    let targets = prop::sample::select(vec!["north", "south", "hold", "hold north south 5 m.1", "="]);
    let notes = prop::sample::select(vec!["", "big", "south", "a, b; c", "5\" disk", "two\nlines"]);
    (keys, prop::collection::vec((targets, notes), 24)).prop_map(|(keys, rest)| {
        let first = keys.first().cloned().unwrap_or_default();
        let row = |(key, (target, note)): (String, (&str, _))| {
            let target = match target {
                "=" if key == first => "north".to_owned(),
                "=" => format!("={first}"),
                _ => target.to_owned(),
            };
            (key, target, note)
        };
        keys.into_iter().zip(rest).map(row).collect()
    })
}

/// Rows whose keys and notes every dialect can represent.
fn plain_table() -> impl Strategy<Value = Vec<(String, String, &'static str)>> {
    let row =
        (prop::sample::select(vec!["north", "south"]), prop::sample::select(vec!["", "", "big", "south"]));
    prop::collection::vec(row, 2..7).prop_map(|rows| {
        let numbered = rows.into_iter().enumerate();
        numbered.map(|(at, (pool, note))| (format!("k{at}"), pool.to_owned(), note)).collect()
    })
}

/// Columns for [`cells_of`].
fn order() -> impl Strategy<Value = &'static [usize]> {
    prop::sample::select(vec![
        &[0, 1][..],
        &[1, 0],
        &[0, 1, 2],
        &[0, 2, 1],
        &[1, 0, 2],
        &[0, 1, 2, 2],
        &[0, 2, 1, 2],
    ])
}

fn texts_of(table: &[(String, String, &str)], order: &[usize]) -> Vec<String> {
    let cells = cells_of(table, order, "pool");
    exports(&cells, "\n").into_iter().chain(drawings(&cells, "\n")).map(|it| it.text).collect()
}

/// Whether a proxy accepts other rows than those of `table`, and `check` gives no warning.
fn is_silently_misread(text: &str, table: &[(String, String, &str)]) -> bool {
    let rows: Rows = table.iter().map(|(key, target, _)| (key.clone(), target.clone())).collect();
    load(text).is_ok_and(|read| read != rows) && doubts(text).is_empty()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn one_table_gives_the_same_rows_in_every_dialect(
        table in table(),
        order in prop::sample::select(vec![&[0, 1][..], &[1, 0], &[0, 1, 2], &[0, 2, 1], &[1, 0, 2]]),
        pool_name in prop::sample::select(vec!["pool", "shard_id", "Pool Name"]),
        title in prop::sample::select(vec!["", "\u{feff}", "Tenants of May\n", "# tenants\n"]),
        end in prop::sample::select(vec!["\n", "\r\n", "\r"]),
    ) {
        let rows: Rows = table.iter().map(|(key, target, _)| (key.clone(), target.clone())).collect();
        let cells = cells_of(&table, order, pool_name);
        let with_header = exports(&cells, end).into_iter().chain(drawings(&cells, end));
        let titled = with_header.map(|it| Written { text: format!("{title}{}", it.text), ..it });
        for Written { text, is_beyond_dialect } in titled.chain(without_header(&rows, end)) {
            match load(&text) {
                Ok(read) => prop_assert_eq!(&read, &rows, "{}", text),
                Err(problem) => prop_assert!(rows.iter().any(|(key, _)| is_beyond_dialect(key)), "{}\n{}", problem, text),
            }
        }
    }

    #[test]
    fn joined_exports_give_the_rows_of_both(
        table in table(),
        cut in any::<prop::sample::Index>(),
        order in prop::sample::select(vec![&[0, 1][..], &[1, 0], &[0, 1, 2], &[0, 2, 1], &[1, 0, 2]]),
        mark in prop::sample::select(vec!["", "\u{feff}"]),
    ) {
        prop_assume!(table.len() > 1);
        let rows: Rows = table.iter().map(|(key, target, _)| (key.clone(), target.clone())).collect();
        let at = 1 + cut.index(table.len() - 1);
        let [first, second] = [0..at, at..table.len()].map(|part| {
            let cells = cells_of(&table[part.clone()], order, "pool");
            let with_header = exports(&cells, "\n").into_iter().chain(drawings(&cells, "\n"));
            with_header.chain(without_header(&rows[part].to_vec(), "\n"))
        });
        for (first, second) in first.zip(second) {
            let text = format!("{mark}{}{mark}{}", first.text, second.text);
            let is_beyond_dialect = rows.iter().any(|(key, _)| (first.is_beyond_dialect)(key));
            // The columns of `sqlite3 -column` have other positions in each export.
            let has_positions = text.lines().any(|line| line.starts_with("--") && line.contains("-  -"));
            // The store has no list of pools that would refuse a header as a row.
            match rows_with(&text, &pools()) {
                Ok(read) => prop_assert!(read == rows || (is_beyond_dialect && load(&text).is_err()), "{}", text),
                Err(problem) if has_positions => prop_assert!(problem.contains("header differs"), "{}\n{}", problem, text),
                Err(problem) => prop_assert!(is_beyond_dialect, "{}\n{}", problem, text),
            }
        }
    }

    #[test]
    fn joined_exports_are_never_silently_misread(
        table in plain_table(),
        cut in any::<prop::sample::Index>(),
        (first_order, other_order, is_same_order) in (order(), order(), any::<bool>()),
        (has_line_break, has_second_header) in any::<(bool, bool)>(),
    ) {
        let (first, second) = table.split_at(1 + cut.index(table.len() - 1));
        let second_order = if is_same_order || !has_second_header { first_order } else { other_order };
        for (first, second) in texts_of(first, first_order).iter().zip(texts_of(second, second_order)) {
            let first = if has_line_break { first } else { first.trim_end_matches('\n') };
            let is_row = |line: &&str| !line.contains("tenant") && !line.contains("--") && !line.contains('─');
            let rows: String = second.split_inclusive('\n').filter(is_row).collect();
            let text = format!("{first}{}", if has_second_header { &second } else { &rows });
            prop_assert!(!is_silently_misread(&text, &table), "{}", text);
        }
    }

    #[test]
    fn export_with_only_unknown_pools_is_not_skipped_as_titles(
        mut table in plain_table(),
        cut in any::<prop::sample::Index>(),
        (first_order, other_order) in (order(), order()),
        title in prop::sample::select(vec!["", "Tenants of May\n"]),
    ) {
        let at = 1 + cut.index(table.len() - 1);
        table[..at].iter_mut().for_each(|row| (row.1, row.2) = ("west".to_owned(), ""));
        let rows: Rows = table.iter().map(|(key, target, _)| (key.clone(), target.clone())).collect();
        let [same, other] = [first_order, other_order].map(|order| texts_of(&table[at..], order));
        for (dialect, first) in texts_of(&table[..at], first_order).iter().enumerate() {
            let text = format!("{title}{first}{}", same[dialect]);
            match rows_with(&text, &pools()) {
                Ok(read) => prop_assert_eq!(&read, &rows, "{}", text),
                Err(problem) => prop_assert!(text.contains("-  -"), "{}\n{}", problem, text),
            }
            let text = format!("{title}{first}{}", other[(dialect + at - 1) % other.len()]);
            prop_assert!(load(&text).is_err(), "{}", text);
        }
    }

    #[test]
    fn unquoted_separator_in_a_cell_is_never_silently_misread(
        mut table in plain_table(),
        order in order(),
        (row, is_in_key) in any::<(prop::sample::Index, bool)>(),
        separator in prop::sample::select(vec![",", ";", "|"]),
    ) {
        let (row, note) = (row.index(table.len()), format!("x{separator}north"));
        if is_in_key {
            table[row].0.extend([separator, "Inc"]);
        }
        let mut cells = cells_of(&table, order, "pool");
        if let Some(at) = order.iter().position(|column| *column == 2).filter(|_| !is_in_key) {
            cells[row + 1][at] = note;
        }
        let text: String = cells.iter().map(|row| row.join(separator) + "\n").collect();
        prop_assert!(!is_silently_misread(&text, &table), "{}", text);
    }

    #[test]
    fn mutated_export_never_panics_the_reader(
        table in plain_table(),
        order in order(),
        edits in prop::collection::vec(
            (any::<prop::sample::Index>(), 0..4_usize, "[-\t\n ,;|\"'#=+│é東]{0,3}|pool"),
            0..5,
        ),
        rule in prop::option::of("(-{1,9} {1,3}){1,3}\n"),
    ) {
        for text in texts_of(&table, order) {
            let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
            lines[1] = rule.as_deref().unwrap_or(lines[1]);
            let mut text: Vec<char> = lines.concat().chars().collect();
            for (at, removed, inserted) in &edits {
                let at = at.index(text.len() + 1);
                text.splice(at..text.len().min(at + removed), inserted.chars());
            }
            let text = String::from_iter(text);
            let on_row = |_, key: &str, _: &str| {
                let _ = doubt_of_key(key, &pools());
                Ok(())
            };
            let _ = read_rows_with_doubts(text.as_bytes(), &pools(), on_row, drop);
        }
    }

    #[test]
    fn surplus_tab_cell_gives_the_right_row_or_a_message(
        header in Just(vec!["pool", "note", "previous"]).prop_shuffle(),
        key_at in 0..2_usize,
        note in prop::sample::select(vec!["", "big"]),
        previous in prop::sample::select(vec!["", "south"]),
        surplus in prop::sample::select(vec!["x", "south"]),
    ) {
        let mut header = header;
        header.insert(key_at.min(usize::from(header[0] == "pool")), "tenant");
        let cell = |name: &&str| match *name {
            "tenant" => "acme",
            "pool" => "north",
            "note" => note,
            _ => previous,
        };
        let row: Vec<&str> = header.iter().map(cell).collect();
        let text = format!("{}\n{}\t{surplus}\n", header.join("\t"), row.join("\t"));
        if load(&text).is_ok_and(|rows| rows != owned(&[("acme", "north")])) {
            prop_assert!(doubts(&text).iter().any(|cause| cause.contains("more fields")), "{:?}", text);
        }
    }

    #[test]
    fn written_rows_are_read_back_with_any_pools_and_by_the_csv_crate(
        rows in prop::collection::vec(("[a |,;\"'#=()\u{feff}-]{1,6}|pool|\\(1 row\\)", "north|other|hold|=[a |,;\"'#-]{1,4}"), 0..6),
        known in prop::sample::subsequence(vec!["north".to_owned(), "a".to_owned()], 0..=2),
    ) {
        let text = write_rows(&rows);
        prop_assert_eq!(rows_with(&text, &known.into_iter().collect()), Ok(rows.clone()), "{}", text);
        let by_crate: Result<Rows, _> = csv::Reader::from_reader(text.as_bytes()).deserialize().collect();
        prop_assert_eq!(by_crate.ok(), Some(rows));
    }
}

#[test]
fn shard_numbers_beside_a_column_of_bounds_are_doubted_in_every_kind_of_table() {
    let columns =
        ["range_start", "Lower Bound", "min_key", "minKey", "StartingHashKey", "FROM", "key", "admin"];
    for (column, next) in columns.into_iter().flat_map(|column| [(column, 2), (column, 45)]) {
        let is_doubted = column != "admin";
        let (text, mut doubts) = (format!("shard_id,{column},pool\n1,a,north\n{next},g,south\n"), Vec::new());
        read_rows_with_doubts(text.as_bytes(), &pools(), |_, _, _| Ok(()), |doubt| doubts.push(doubt))
            .unwrap();
        assert_eq!(doubts.iter().any(|doubt| !doubt.is_about_numbers), is_doubted, "{column}");
    }
}

#[test]
fn empty_pool_between_aligning_tabs_is_never_silently_misread() {
    let headers = [&["tenant", "pool", "old"][..], &["tenant_name", "pool", "previous", "note"]];
    for (header, tab) in headers.into_iter().flat_map(|header| [2, 4, 8].map(|tab| (header, tab))) {
        for (first_width, width) in [(16, 8), (16, 16), (24, 8), (32, 16)] {
            let line = |cells: &[&str]| {
                let widths = [first_width, width, 16, 8];
                let padded = |(cell, width): (&&str, usize)| {
                    (*cell).to_owned() + &"\t".repeat((width - cell.len()).div_ceil(tab))
                };
                cells.iter().zip(widths).map(padded).collect::<String>().trim_end().to_owned() + "\n"
            };
            for key in (1..first_width).map(|length| "k".repeat(length)) {
                let text = [header, &["acme", "north", "south", "big"][..header.len()], &[&key, "", "south"]]
                    .map(line)
                    .concat();
                assert!(load(&text).is_err() || !doubts(&text).is_empty(), "{text:?}");
            }
        }
    }
}
