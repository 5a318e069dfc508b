//! The value of `--at`: `TIME=COMMAND`, or `TIME(OPTION=VALUE,...)=COMMAND`.

use std::time::Duration;

use ringway_admin::text::parse_duration;
use ringway_load::TimedAction;

const NAME_CHARS_MAX: usize = 40;
const FORM: &str = "write a time and a command, like 5s='ringway drain n3'";

/// # Errors
/// The text has another form. The message quotes nothing of the command, which may have a secret.
pub(super) fn parse(text: &str) -> Result<TimedAction, String> {
    let time_end = text.find(['(', '=']).ok_or(FORM)?;
    let (time, rest) = text.split_at(time_end);
    let time = time.trim();
    if !time.starts_with(|c: char| c.is_ascii_digit() || c == '.') || time.contains(['-', ':']) {
        return Err(FORM.to_owned());
    }
    let (options, command) = match rest.strip_prefix('(') {
        Some(rest) => rest.split_once(")=").ok_or("end the options with `)=`, like '5s(p99=50ms)=./join'")?,
        None => ("", &rest[1..]),
    };
    if command.trim().is_empty() {
        return Err(FORM.to_owned());
    }
    let mut action = TimedAction {
        at: parse_duration(time)?,
        command: command.trim().to_owned(),
        ..TimedAction::default()
    };
    for option in options.split(',').filter(|option| !option.trim().is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        set_option(&mut action, &name.trim().replace('-', "_"), value.trim())?;
    }
    Ok(action)
}

fn set_option(action: &mut TimedAction, option: &str, value: &str) -> Result<(), String> {
    match option {
        "name" => {
            let is_plain = value.chars().all(|c| c.is_alphanumeric() || " -_.".contains(c));
            if !is_plain || !(1..=NAME_CHARS_MAX).contains(&value.chars().count()) {
                return Err(format!(
                    "a `name` has 1 to {NAME_CHARS_MAX} letters, digits, spaces, `-`, `_` or `.`"
                ));
            }
            action.name = Some(value.to_owned());
        }
        "p99" => action.limits.p99_max = Some(time_with_unit(option, value)?),
        "steady_within" => action.limits.steady_within = Some(time_with_unit(option, value)?),
        "max_errors" => {
            let count = value.parse().map_err(|_| "`max_errors` takes a number of requests, like 0")?;
            action.limits.errors_max = Some(count);
        }
        _ => {
            return Err(
                "an action has the options `name`, `p99`, `max_errors` and `steady_within`".to_owned()
            );
        }
    }
    Ok(())
}

/// A number alone would be seconds, although reports show milliseconds.
fn time_with_unit(option: &str, value: &str) -> Result<Duration, String> {
    if !value.ends_with(char::is_alphabetic) {
        return Err(format!("`{option}` takes a time with its unit, like 50ms or 5s"));
    }
    parse_duration(value).map_err(|problem| format!("`{option}`: {problem}"))
}

#[cfg(test)]
mod tests {
    use ringway_load::ActionLimits;

    use super::*;

    #[test]
    fn options_of_an_action_stand_between_its_time_and_its_command() {
        let action = parse("4s(name=join s4, p99=50ms,max-errors=0,steady_within=5s)=A=$(b)=c").unwrap();
        let limits = ActionLimits {
            p99_max: Some(Duration::from_millis(50)),
            errors_max: Some(0),
            steady_within: Some(Duration::from_secs(5)),
        };
        assert_eq!(action.name.as_deref(), Some("join s4"));
        assert_eq!(action.limits, limits);
        assert_eq!(action.command, "A=$(b)=c");
        assert_eq!(parse("4s=(p99=1s)=x").unwrap().limits, ActionLimits::default());
    }

    #[test]
    fn invalid_option_is_refused_without_a_quote_of_the_command() {
        for (text, problem) in [
            ("4s(p99=50)=secret", "with its unit"),
            ("4s(p99)=secret", "with its unit"),
            ("4s(max_errors=1%)=secret", "number of requests"),
            ("4s(errors=0)=secret", "has the options"),
            ("4s(name=<b>)=secret", "letters, digits"),
            ("4s(p99=5ms=secret", "end the options"),
            ("4s(p99=5ms)=", "write a time and a command"),
            ("secret(a)=b", "write a time and a command"),
        ] {
            let message = parse(text).unwrap_err();
            assert!(message.contains(problem) && !message.contains("secret"), "{text}: {message}");
        }
    }
}
