use super::*;

fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn write(history: &mut KeyHistory, value: Value, began: u64, ended: u64) {
    history.write_began(value, at(began));
    history.write_ended(value, Fate::Acknowledged(at(ended)));
}

#[test]
fn write_with_an_unknown_result_may_take_effect_late_or_never() {
    let mut history = KeyHistory::default();
    history.write_began(1, at(1));
    write(&mut history, 2, 3, 4);
    history.read(at(5), at(6), Some(2));
    assert_eq!(history.check(), Ok(()));
    history.read(at(7), at(8), Some(1));
    assert_eq!(history.check(), Ok(()));
    history.read(at(9), at(10), Some(2));
    assert!(history.check().is_err());
}

#[test]
fn reading_a_refused_write_violates_linearizability() {
    let mut history = KeyHistory::default();
    history.write_began(1, at(1));
    history.write_ended(1, Fate::Refused);
    assert_eq!(history.check(), Ok(()));
    history.read(at(2), at(3), Some(1));
    assert!(history.check().is_err());
}

#[test]
fn reading_a_value_before_its_write_violates_linearizability() {
    let mut history = KeyHistory::default();
    history.read(at(1), at(2), Some(1));
    write(&mut history, 1, 3, 4);
    assert!(history.check().is_err());
}
