//! What makes a load an experiment: commands before it and during it, real keys, and a rate that changes.

use std::path::PathBuf;
use std::time::Duration;

use crate::action_limits::ActionLimits;
use crate::header::Secrets;
use crate::options::{Options, OptionsError, RATE_MAX};

/// Maximum number of commands during a run.
pub const ACTIONS_MAX: usize = 100;

/// The settings of a run besides its [`Options`]. The default adds nothing to them.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Experiment {
    /// Shell commands that run before everything else, one after the other.
    pub setup: Vec<String>,
    /// Shell commands during the measured phase.
    pub actions: Vec<TimedAction>,
    /// The file that describes the experiment. Commands find the programs in its directory.
    pub scenario: Option<PathBuf>,
    /// A file with one key in each line. It replaces [`Options::keys`].
    pub keys_file: Option<PathBuf>,
    /// Whether the requests take the keys of `keys_file` line by line, repeats included. That replaces
    /// [`Options::distribution`].
    pub keys_in_order: bool,
    /// Whether each line of `keys_file` is a key as it stands: nothing is decoded, and nothing is left out.
    pub literal_keys: bool,
    /// The rate at the end of the measured phase. The rate changes linearly from [`Options::rate`].
    pub rate_end: Option<f64>,
    /// The response header that names the server.
    pub server_header: Option<String>,
    /// The pool of the proxy that the admin listener is asked about.
    pub pool: Option<String>,
    /// Largest share of the reads that may find no value, 0.0 to 1.0.
    pub miss_rate_max: Option<f64>,
}

/// A shell command and its time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TimedAction {
    /// Time from the start of the measured phase.
    pub at: Duration,
    /// The command, for `sh -c`.
    pub command: String,
    /// What reports call the action, in place of its command.
    pub name: Option<String>,
    /// The run fails if the action costs more.
    pub limits: ActionLimits,
}

/// The commands of one time. They run one after the other, and have one cost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) at: Duration,
    pub(crate) commands: Vec<String>,
    pub(crate) name: Option<String>,
    pub(crate) limits: ActionLimits,
}

impl Experiment {
    pub(crate) fn check(&self, options: &Options) -> Result<(), OptionsError> {
        let refuse = |text: String| Err(OptionsError(text));
        if self.actions.len() > ACTIONS_MAX {
            return refuse(format!("{} actions; at most {ACTIONS_MAX} are accepted", self.actions.len()));
        }
        if let Some(TimedAction { at, .. }) = self.actions.iter().find(|action| action.at >= options.duration)
        {
            return refuse(format!(
                "the action at {at:?} is not before the end of the measured phase at {:?}; raise --duration",
                options.duration
            ));
        }
        // `sh -u` fails for an unset variable, but not for an empty one.
        let mut names =
            self.commands().filter_map(|it| Some(it.trim().strip_prefix('$')?.trim_matches(['{', '}'])));
        if let Some(name) = names.find(|name| std::env::var(name).is_ok_and(|value| value.trim().is_empty()))
        {
            return refuse(format!(
                "the command ${name} is empty; set the variable, or write ${{{name}:-true}}"
            ));
        }
        if self.keys_in_order && self.keys_file.is_none() {
            return refuse("--in-order needs --keys-file".to_owned());
        }
        if let Some(rate) = self.rate_end.filter(|rate| !(*rate > 0.0 && *rate <= RATE_MAX)) {
            return refuse(format!("--ramp-to {rate}; more than 0 and at most {RATE_MAX} is accepted"));
        }
        if self.miss_rate_max.is_some_and(|rate| !(0.0..=1.0).contains(&rate)) {
            return refuse("the largest allowed miss rate must be 0 to 1".to_owned());
        }
        if self.miss_rate_max.is_some() && !options.targets.iter().any(|target| target.is_store) {
            return refuse("--max-miss-rate needs {key} in the target; a page's 404 is an error".to_owned());
        }
        if self.miss_rate_max.is_some() && options.mix.reads == 0.0 {
            return refuse("--max-miss-rate needs reads; raise --read-ratio".to_owned());
        }
        match &self.server_header {
            Some(name) if name.parse::<http::HeaderName>().is_err() => {
                refuse("--server-header takes the name of a response header, such as X-Server".to_owned())
            }
            Some(_) if options.targets.iter().any(|target| target.is_redis()) => {
                refuse("--server-header is for HTTP; for Redis, --admin shows the servers".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// The texts that no report of this experiment may show.
    pub(crate) fn secrets(&self, options: &Options) -> Secrets {
        Secrets::of(options.targets.iter().chain(&options.admins), self.commands())
            .with_environment(self.commands())
    }

    fn commands(&self) -> impl Iterator<Item = &String> {
        self.setup.iter().chain(self.actions.iter().map(|action| &action.command))
    }

    /// The actions by their time.
    pub(crate) fn steps(&self) -> Vec<Step> {
        let mut actions = self.actions.clone();
        actions.sort_by_key(|action| action.at);
        let step = |same_time: &[TimedAction]| Step {
            at: same_time[0].at,
            commands: same_time.iter().map(|action| action.command.clone()).collect(),
            name: same_time.iter().find_map(|action| action.name.clone()),
            limits: same_time
                .iter()
                .map(|action| action.limits)
                .fold(ActionLimits::default(), ActionLimits::and),
        };
        actions.chunk_by(|a, b| a.at == b.at).map(step).collect()
    }
}
