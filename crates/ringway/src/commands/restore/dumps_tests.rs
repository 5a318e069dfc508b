//! Sets of dumps, from their text to the verdict and the restored values.

use std::collections::BTreeMap;

use ringway_base::Rng;
use ringway_kv::dump_format::{
    DumpClaim, DumpCluster, DumpSource, PartitionHead, end_line, key_check, value_check,
};
use ringway_topology::StoreId;

use super::*;

/// Checks and reads files with these contents, as a restore with `--incomplete` does.
fn restore(files: &[impl AsRef<[u8]>]) -> anyhow::Result<(SetVerdict, Vec<DumpItem>)> {
    let dir = tempfile::tempdir().unwrap();
    let paths: Vec<PathBuf> = (0..files.len()).map(|index| dir.path().join(format!("d{index}"))).collect();
    for (path, content) in paths.iter().zip(files) {
        fs::write(path, content).unwrap();
    }
    let dumps = Dumps::open(&paths)?;
    let verdict = dumps.check()?.expect("files can be checked");
    let mut items = Vec::new();
    dumps.read(&verdict.superseded, Gaps::Allowed, |item| {
        items.push(item);
        Ok(())
    })?;
    Ok((verdict, items))
}

fn read_items(dump: &str) -> anyhow::Result<Vec<DumpItem>> {
    Ok(restore(&[dump])?.1)
}

/// A line as 0.4.0 writes it.
const VALUE: &str = r#"{"bytes":2,"content_type":"a/b","etag":"\"01-2a2300bbd7ea6e9a\"","key_base64":"/g==","partition":3,"value":"hi"}"#;

#[test]
fn dump_line_with_a_binary_key_is_decoded() {
    let DumpItem::Value(entry) = read_items(&format!("{VALUE}\n")).unwrap().remove(0) else {
        panic!("a value")
    };
    assert_eq!(
        (entry.key.as_slice(), &*entry.value, entry.checksum.as_str()),
        (&b"\xfe"[..], &b"hi"[..], "2a2300bbd7ea6e9a")
    );
    assert_eq!(entry.content_type, "a/b");
}

#[test]
fn damaged_and_missing_values_in_a_dump_are_reported() {
    let partition = r#"{"epoch":1,"keys":2,"partition":3,"seq":9,"value_bytes":4}"#;
    let short = read_items(&format!("{partition}\n{VALUE}\n")).unwrap();
    assert_eq!(short[1], DumpItem::Damaged("partition 3: 2 keys were to follow, and 1 did".to_owned()));
    let whole =
        read_items(&format!("{partition}\n{VALUE}\n{VALUE}\n{partition}\n{VALUE}\n{VALUE}\n")).unwrap();
    assert!(whole.iter().all(|found| matches!(found, DumpItem::Value(_))), "{whole:?}");
    let state = "{\"corrupt\":\"its state\",\"partition\":4}";
    let with_damaged_state = read_items(&format!("{partition}\n{VALUE}\n{VALUE}\n{state}\n")).unwrap();
    assert_eq!(with_damaged_state.len(), 3, "only the state is damaged: {with_damaged_state:?}");
    let corrupt = read_items("{\"corrupt\":\"its checksum\",\"key\":\"a\",\"partition\":1}\n").unwrap();
    assert!(
        matches!(&corrupt[0], DumpItem::Damaged(why) if why.contains("line 1") && why.contains("its checksum"))
    );
    let other_length = read_items(&format!("{}\n", VALUE.replace("\"bytes\":2", "\"bytes\":3"))).unwrap();
    assert!(matches!(&other_length[0], DumpItem::Damaged(_)));
    for bad in [&VALUE[..40], "{}", "hello"] {
        assert!(read_items(bad).unwrap_err().to_string().contains("line 1"), "{bad}");
    }
}

#[test]
fn dump_that_is_cut_anywhere_is_incomplete() {
    let whole = backup().text();
    assert_eq!(restore(&[&whole]).unwrap().0.gaps(), [""; 0]);
    let first_line = whole.find('\n').unwrap();
    for length in [0].into_iter().chain(first_line..whole.len() - 1) {
        let gaps = restore(&[&whole[..length]]).unwrap().0.gaps();
        assert!(gaps[0].contains("d0 was cut short"), "{length} bytes: {gaps:?}");
    }
    let without_beginning = restore(&[&whole[first_line + 1..]]).unwrap().0;
    assert_eq!(without_beginning.cut.len(), 1);
}

#[test]
fn value_that_was_removed_from_a_dump_is_reported() {
    let text = backup().text();
    let lines: Vec<&str> = text.lines().collect();
    let items = read_items(&[&lines[..1], &lines[2..]].concat().join("\n")).unwrap();
    let damages = items.iter().filter(|item| matches!(item, DumpItem::Damaged(_)));
    assert_eq!(damages.count(), 2, "the counts of the partition and of the dump: {items:?}");
}

#[test]
fn compressed_or_reencoded_dump_is_refused_with_the_command_that_converts_it() {
    for (beginning, command) in
        [(&b"\x1f\x8b\x08"[..], "gzip -dc"), (b"\xff\xfe{\0", "iconv"), (b"BZh9", "bzip2")]
    {
        let error = restore(&[beginning]).unwrap_err().to_string();
        assert!(error.contains("d0 is ") && error.contains(command), "{error}");
    }
}

#[test]
fn coverage_beyond_the_partition_count_is_no_line_of_a_dump() {
    for covers in ["[[0,2]]", "[[1,0]]"] {
        let error = read_items(&backup().text().replace("[[0,1]]", covers)).unwrap_err().to_string();
        assert!(error.contains("line 5 is no line of a dump"), "{error}");
    }
}

#[test]
fn standard_input_is_not_checked_in_advance_and_not_combined_with_files() {
    assert!(Dumps::open(&["-".into()]).unwrap().check().unwrap().is_none());
    let file = tempfile::NamedTempFile::new().unwrap();
    assert!(Dumps::open(&["-".into(), file.path().to_owned()]).is_err());
}

#[test]
fn released_dump_of_a_larger_cluster_displaces_no_partition_of_a_backup() {
    let cluster = DumpCluster { name: "other".to_owned(), id: Some("b".to_owned()), partitions: 4 };
    let copies = BTreeMap::from([(0, 9), (3, 9)]);
    let other = TestDump { cluster, copies, covered: BTreeSet::new(), form: Form::Released, store: None };
    let (verdict, items) = restore(&[backup().text(), other.text()]).unwrap();
    assert_eq!((items.len(), verdict.unchecked.len()), (4, 1));
}

/// A whole backup of two partitions.
fn backup() -> TestDump {
    let cluster = DumpCluster { name: "shop".to_owned(), id: Some("a".to_owned()), partitions: 2 };
    TestDump {
        cluster,
        copies: BTreeMap::from([(0, 1), (1, 1)]),
        covered: [0, 1].into(),
        form: Form::Whole,
        store: None,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Whole,
    /// Without the last two lines.
    Cut,
    /// With an end line, and without a line about the coverage.
    Released,
    /// Without both, and without the promise of an end line.
    FirstRelease,
}

/// A dump with one key in each of its partitions. The value is the copy's position in the log.
#[derive(Debug)]
struct TestDump {
    cluster: DumpCluster,
    copies: BTreeMap<u32, u64>,
    covered: BTreeSet<u32>,
    form: Form,
    /// The store of the dumped node. `None` in a backup.
    store: Option<StoreId>,
}

fn claim_of_three_stores() -> DumpClaim {
    let owners = (1..=3).map(|store| StoreId(store).to_string()).collect();
    DumpClaim { epoch: 1, end: (0, 0), owners, next_owners: None }
}

/// The dump of one of three nodes, whose two partitions end at this entry.
fn node_dump(store: u128, seq: u64) -> String {
    TestDump { store: Some(StoreId(store)), copies: BTreeMap::from([(0, seq), (1, seq)]), ..backup() }.text()
}

impl TestDump {
    fn generate(rng: &mut Rng, cluster: &DumpCluster, forms: &[Form]) -> Self {
        let form = forms[rng.index(forms.len())];
        let mut dump = Self {
            cluster: cluster.clone(),
            copies: BTreeMap::new(),
            covered: BTreeSet::new(),
            form,
            store: None,
        };
        let certain = rng.below(cluster.partitions.into()) as u32;
        for partition in 0..cluster.partitions {
            if partition == certain || rng.below(4) != 0 {
                dump.copies.insert(partition, 1 + rng.below(3));
                // The other copies are leftovers of a former owner.
                if rng.below(8) != 0 {
                    dump.covered.insert(partition);
                }
            }
        }
        dump
    }

    fn key(&self, partition: u32) -> String {
        format!("{:?}/{}/{partition}", self.cluster.id, self.cluster.partitions).replace('"', "")
    }

    fn keys(&self) -> Vec<String> {
        self.copies.keys().map(|partition| self.key(*partition)).collect()
    }

    fn text(&self) -> String {
        let mut text = String::new();
        for (partition, seq) in &self.copies {
            if self.cluster.id.is_some() {
                let claim = self.store.map(|_| claim_of_three_stores());
                let head = PartitionHead {
                    partition: *partition,
                    epoch: 1,
                    seq: *seq,
                    keys: 1,
                    value_bytes: 1,
                    claim,
                };
                text += str::from_utf8(&head.line()).unwrap();
            }
            let key = self.key(*partition);
            let value = seq.to_string();
            let mut line = serde_json::json!({
                "bytes": 1,
                "check": key_check(key.as_bytes(), "a/b"),
                "content_type": "a/b",
                "etag": format!("1-{}", value_check(value.as_bytes())),
                "key": key,
                "partition": partition,
                "value": value,
            });
            if matches!(self.form, Form::Released | Form::FirstRelease) {
                line.as_object_mut().unwrap().remove("check");
            }
            text += &format!("{line}\n");
        }
        if self.form != Form::FirstRelease {
            text.insert_str(1, "\"has_end\":true,");
        }
        if self.form == Form::Whole {
            let source =
                self.store.map_or(DumpSource::Backup, |store| DumpSource::Node { store, left_out: 0 });
            text +=
                str::from_utf8(&self.cluster.coverage_line(source, self.covered.iter().copied())).unwrap();
        }
        if matches!(self.form, Form::Whole | Form::Released) {
            text += str::from_utf8(&end_line(self.copies.len() as u64)).unwrap();
        }
        text
    }

    /// Whether a restore may rely on this dump for a partition.
    fn has(&self, partition: u32) -> bool {
        match self.form {
            Form::Whole => self.covered.contains(&partition),
            Form::Cut => false,
            Form::Released | Form::FirstRelease => {
                self.cluster.id.is_none() || self.copies.contains_key(&partition)
            }
        }
    }
}

/// Dumps of one cluster in all forms, or whole dumps of two clusters with the same name.
fn generate_set(rng: &mut Rng) -> Vec<TestDump> {
    let id = [None, Some("a"), Some("a")][rng.index(3)].map(str::to_owned);
    let first = DumpCluster { name: "shop".to_owned(), id, partitions: 8 };
    let mut forms = vec![Form::Whole];
    let mut clusters = vec![first.clone()];
    match rng.below(4) {
        0 => clusters.push(DumpCluster { id: Some("b".to_owned()), ..first }),
        1 => clusters.push(DumpCluster { partitions: 4, ..first }),
        2 => forms.extend([Form::Whole, Form::Cut, Form::Released, Form::FirstRelease]),
        _ => {}
    }
    let mut dumps = Vec::new();
    for _ in 0..=rng.below(5) {
        let cluster = &clusters[rng.index(clusters.len())];
        dumps.push(TestDump::generate(rng, cluster, &forms));
    }
    dumps
}

/// The dumps as people keep them: some joined by `cat`, some saved on Windows.
fn files_of(rng: &mut Rng, dumps: &[TestDump]) -> Vec<String> {
    let mut files: Vec<String> = Vec::new();
    for dump in dumps {
        let mut text = dump.text();
        if rng.below(4) == 0 {
            text = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
        }
        match files.last_mut() {
            // Nothing marks the beginning of a dump of the first release.
            Some(file) if dump.form != Form::FirstRelease && rng.below(3) == 0 => file.push_str(&text),
            _ => files.push(text),
        }
    }
    files
}

#[test]
fn generated_sets_lack_exactly_their_uncovered_partitions_and_give_the_newest_copies() {
    let mut complete_sets = 0;
    for seed in 0..500 {
        let mut rng = Rng::new(seed);
        let dumps = generate_set(&mut rng);
        let (verdict, items) = restore(&files_of(&mut rng, &dumps)).unwrap();

        let mut missing = BTreeMap::new();
        for cluster in dumps.iter().filter(|dump| dump.form == Form::Whole).map(|dump| &dump.cluster) {
            let is_missing =
                |partition: &u32| !dumps.iter().any(|dump| dump.cluster == *cluster && dump.has(*partition));
            missing.insert(cluster.clone(), (0..cluster.partitions).filter(is_missing).collect::<Vec<_>>());
        }
        let has_several_clusters = missing.len() > 1;
        missing.retain(|_, partitions| !partitions.is_empty());
        assert_eq!(verdict.missing, missing, "seed {seed}");
        let count = |forms: &[Form]| dumps.iter().filter(|dump| forms.contains(&dump.form)).count();
        let mut keys = BTreeSet::new();
        let mut derived_keys = dumps.iter().filter(|dump| dump.cluster.id.is_none()).flat_map(TestDump::keys);
        let is_ambiguous = derived_keys.any(|key| !keys.insert(key));
        let gaps = missing.len() + count(&[Form::Cut]) + usize::from(is_ambiguous);
        assert_eq!(verdict.gaps().len(), gaps, "seed {seed}");
        let has_released = count(&[Form::Released, Form::FirstRelease]) > 0;
        let warnings = usize::from(has_released) + usize::from(has_several_clusters);
        assert_eq!(verdict.warnings().len(), warnings, "seed {seed}");
        complete_sets += u32::from(verdict.gaps().is_empty());

        let mut expected: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for dump in &dumps {
            for (partition, seq) in &dump.copies {
                let values = expected.entry(dump.key(*partition)).or_default();
                // Values of derived ownership have no age, so each is restored.
                match values.first_mut() {
                    Some(newest) if dump.cluster.id.is_some() => *newest = (*newest).max(*seq),
                    _ => values.push(*seq),
                }
            }
        }
        let mut restored: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for item in items {
            let DumpItem::Value(entry) = item else { panic!("seed {seed}: {item:?}") };
            let seq = str::from_utf8(&entry.value).unwrap().parse().unwrap();
            restored.entry(String::from_utf8(entry.key).unwrap()).or_default().push(seq);
        }
        assert_eq!(restored, expected, "seed {seed}");
    }
    assert!((50..400).contains(&complete_sets), "both verdicts must be common: {complete_sets} are complete");
}

#[test]
fn whole_copy_is_preferred_to_a_newer_one_at_which_its_dump_breaks_off() {
    let newer = TestDump { copies: BTreeMap::from([(0, 2)]), ..backup() }.text();
    let cut = newer.split_inclusive('\n').next().unwrap().to_owned();
    let (_, items) = restore(&[cut, backup().text()]).unwrap();
    assert!(matches!(items.as_slice(), [DumpItem::Value(_), DumpItem::Value(_)]), "{items:?}");
}

fn values(items: &[DumpItem]) -> Vec<&[u8]> {
    let values = items.iter().map(|item| match item {
        DumpItem::Value(entry) => &*entry.value,
        DumpItem::Damaged(why) => panic!("{why}"),
    });
    values.collect()
}

#[test]
fn dumps_of_single_nodes_need_a_quorum_of_different_stores() {
    let gaps = |files: &[String]| restore(files).unwrap().0.gaps();
    assert!(
        gaps(&[node_dump(1, 1)])[0].contains("2 of the 2 partitions of cluster shop have dumps of fewer")
    );
    assert_eq!(gaps(&[node_dump(1, 1), node_dump(1, 2)]).len(), 1, "one node, dumped twice");
    assert_eq!(gaps(&[node_dump(1, 1), node_dump(4, 1)]).len(), 1, "the second node is no owner");
    assert_eq!(gaps(&[node_dump(1, 1), backup().text()]), [""; 0]);
    let (verdict, items) = restore(&[node_dump(1, 1), node_dump(3, 2)]).unwrap();
    assert_eq!((verdict.gaps().len(), values(&items)), (0, vec![&b"2"[..], b"2"]));
}

#[test]
fn intact_copy_replaces_an_equally_new_one_with_a_changed_value() {
    let changed = node_dump(1, 2).replace(r#""value":"2""#, r#""value":"9""#);
    let (verdict, items) = restore(&[changed, node_dump(2, 2)]).unwrap();
    assert_eq!((verdict.gaps().len(), values(&items)), (0, vec![&b"2"[..], b"2"]));
}

#[test]
fn dump_with_any_character_changed_gives_no_wrong_value_and_all_values_or_an_error() {
    for files in [vec![backup().text()], vec![node_dump(1, 2), node_dump(2, 1)]] {
        let (_, expected) = restore(&files).unwrap();
        for (index, change) in (0..files[0].len()).flat_map(|index| [(index, 1), (index, 2)]) {
            let mut changed: Vec<Vec<u8>> = files.iter().map(|file| file.clone().into()).collect();
            changed[0][index] ^= change;
            let context = String::from_utf8_lossy(&changed[0]).into_owned();
            let Ok((verdict, items)) = restore(&changed) else { continue };
            if !verdict.gaps().is_empty() {
                continue;
            }
            let is_damage = |item: &DumpItem| matches!(item, DumpItem::Damaged(_));
            assert!(items.iter().all(|item| is_damage(item) || expected.contains(item)), "{context}");
            let has_all = expected.iter().all(|item| items.contains(item));
            assert!(has_all || items.iter().any(is_damage), "{context}");
        }
    }
}
