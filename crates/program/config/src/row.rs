//! A [`Row`] declares a setting once. The known keys of its section, the reader, the JSON Schema and the reference all
//! come from the row. The default comes from the option type.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::section::{Field, Section};
use crate::units::{show_duration, show_size};

/// The kind of process that a file is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Proxy,
    Node,
}

/// Reads a setting from its section into the options. The text is the reason for messages.
type Read<T> = Box<dyn Fn(&Section<'_>, &mut T, &str)>;
/// Returns the default of a setting, and the sentences about its range and default.
type Show<T> = Box<dyn Fn(&mut T) -> (String, String)>;
/// Finds the field of a setting in the options.
type Accessor<T, V> = fn(&mut T) -> &mut V;

/// A setting, or a section with its settings. `T` is the option type that the section is read into.
pub(crate) struct Row<T> {
    name: &'static str,
    read: Read<T>,
    show: Show<T>,
    because: &'static str,
    /// `None`: files of both roles have the setting.
    only: Option<Role>,
    doc: &'static str,
    node_doc: Option<&'static str>,
    example: Option<&'static str>,
    node_example: Option<&'static str>,
    is_commented_out: bool,
    rows: Vec<Self>,
}

/// A row as the reference of one role shows it.
pub(crate) struct Described {
    pub(crate) name: &'static str,
    pub(crate) meaning: String,
    /// The example, or else the default. Empty for a section.
    pub(crate) value: String,
    pub(crate) has_example: bool,
    #[cfg_attr(not(test), expect(dead_code, reason = "a test writes the reference files"))]
    pub(crate) is_commented_out: bool,
    pub(crate) settings: Vec<Self>,
}

impl<T: 'static> Row<T> {
    /// A section. Messages and the reference list its settings in the order of `rows`.
    pub(crate) fn section(name: &'static str, rows: impl Into<Vec<Self>>) -> Self {
        Self { rows: rows.into(), ..Self::read_by_caller(name) }
    }

    /// A duration.
    pub(crate) fn time(
        name: &'static str,
        field: Accessor<T, Duration>,
        range: RangeInclusive<Duration>,
    ) -> Self {
        let limits = [*range.start(), *range.end()].map(show_duration);
        Self::new(name, move |section, o, because| section.time(name, field(o), range.clone(), because))
            .with_range(limits, move |o| Some(show_duration(*field(o))))
    }

    /// A whole number.
    pub(crate) fn count<V>(name: &'static str, field: Accessor<T, V>, range: RangeInclusive<u64>) -> Self
    where
        V: Copy + TryFrom<u64> + TryInto<u64> + ToString + 'static,
    {
        let limits = [range.start(), range.end()].map(u64::to_string);
        Self::new(name, move |section, o, because| section.count(name, field(o), range.clone(), because))
            .with_range(limits, move |o| Some(field(o).to_string()))
    }

    /// A size in bytes.
    pub(crate) fn size<V>(name: &'static str, field: Accessor<T, V>, range: RangeInclusive<u64>) -> Self
    where
        V: Copy + TryFrom<u64> + TryInto<u64> + 'static,
    {
        let limits = [*range.start(), *range.end()].map(show_size);
        Self::new(name, move |section, o, because| section.size(name, field(o), range.clone(), because))
            .with_range(limits, move |o| (*field(o)).try_into().ok().map(show_size))
    }

    /// A limit in bytes that is off by default.
    pub(crate) fn optional_size(
        name: &'static str,
        field: Accessor<T, Option<u64>>,
        range: RangeInclusive<u64>,
    ) -> Self {
        let limits = [*range.start(), *range.end()].map(show_size);
        Self::new(name, move |section, o, because| {
            section.optional_size(name, field(o), range.clone(), because)
        })
        .with_range(limits, move |o| field(o).map(show_size))
    }

    /// `true` or `false`.
    pub(crate) fn flag(name: &'static str, field: Accessor<T, bool>) -> Self {
        let show = Box::new(move |o: &mut T| (field(o).to_string(), format!(" Default {}.", field(o))));
        Self { show, ..Self::new(name, move |section, o, because| section.flag(name, field(o), because)) }
    }

    /// A value of another type. `read` is called if the file has the value. The row's `doc` must state the default.
    pub(crate) fn value(name: &'static str, read: fn(&Field<'_>, &mut T)) -> Self {
        Self::new(name, move |section, o, _| section.field(name).iter().for_each(|field| read(field, o)))
    }

    /// Like [`Self::value`], but `read` gets the whole section, and is called for a missing value, too.
    pub(crate) fn custom(name: &'static str, read: fn(&Section<'_>, &mut T)) -> Self {
        Self::new(name, move |section, o, _| read(section, o))
    }

    /// A setting that the caller reads, because the setting is required or depends on others.
    pub(crate) fn read_by_caller(name: &'static str) -> Self {
        Self::new(name, |_, _, _| {})
    }

    fn new(name: &'static str, read: impl Fn(&Section<'_>, &mut T, &str) + 'static) -> Self {
        Self {
            name,
            read: Box::new(read),
            show: Box::new(|_| Default::default()),
            because: "",
            only: None,
            doc: "",
            node_doc: None,
            example: None,
            node_example: None,
            is_commented_out: false,
            rows: Vec::new(),
        }
    }

    fn with_range(
        self,
        [min, max]: [String; 2],
        default: impl Fn(&mut T) -> Option<String> + 'static,
    ) -> Self {
        let show = Box::new(move |o: &mut T| match default(o) {
            Some(default) => (default.clone(), format!(" From {min} to {max}. Default {default}.")),
            None => (String::new(), format!(" From {min} to {max}. Default: no limit.")),
        });
        Self { show, ..self }
    }

    /// The meaning. A setting without one is accepted, but the reference leaves it out.
    pub(crate) fn doc(self, doc: &'static str) -> Self {
        Self { doc, ..self }
    }

    /// The meaning in a node's file, if it differs.
    pub(crate) fn node_doc(self, doc: &'static str) -> Self {
        Self { node_doc: Some(doc), ..self }
    }

    /// The reason that messages give for a duration, number, size or flag.
    pub(crate) fn because(self, because: &'static str) -> Self {
        Self { because, ..self }
    }

    /// Files of the other role refuse the setting.
    pub(crate) fn only(self, role: Role) -> Self {
        Self { only: Some(role), ..self }
    }

    /// The value in the reference, as YAML on one line. The JSON Schema learns the type of the value from it.
    pub(crate) fn example(self, yaml: &'static str) -> Self {
        Self { example: Some(yaml), ..self }
    }

    /// The value in a node's reference, if it differs.
    pub(crate) fn node_example(self, yaml: &'static str) -> Self {
        Self { node_example: Some(yaml), ..self }
    }

    /// The reference files show the setting as a comment, because any value would change the behaviour.
    pub(crate) fn commented_out(self) -> Self {
        Self { is_commented_out: true, ..self }
    }

    /// This section with only these settings.
    pub(crate) fn restricted_to(mut self, keys: &[&str]) -> Self {
        self.rows.retain(|row| keys.contains(&row.name));
        self
    }

    /// Opens this section in `parent`, and reads its settings. Returns the section for further checks; `None` if it is
    /// missing or is not a mapping.
    pub(crate) fn read<'t>(&self, parent: &Section<'t>, options: &mut T) -> Option<Section<'t>> {
        let section = parent.section(self.name, &self.keys(parent.role()))?;
        self.read_rows(&section, parent.role(), options);
        Some(section)
    }

    /// Reads the settings from a section that the caller has opened with [`Self::keys`].
    pub(crate) fn read_rows(&self, section: &Section<'_>, role: Role, options: &mut T) {
        self.rows_of(role).for_each(|row| (row.read)(section, options, row.because));
    }

    /// The names of the settings in this section.
    pub(crate) fn keys(&self, role: Role) -> Vec<&'static str> {
        self.rows_of(role).map(|row| row.name).collect()
    }

    fn rows_of(&self, role: Role) -> impl Iterator<Item = &Self> {
        self.rows.iter().filter(move |row| row.only.is_none_or(|only| only == role))
    }

    /// The row for the reference; `None` if the reference of this role leaves it out.
    pub(crate) fn describe(&self, role: Role, defaults: &mut T) -> Option<Described> {
        if self.only.is_some_and(|only| only != role) || (self.doc.is_empty() && self.rows.is_empty()) {
            return None;
        }
        let of_node = |text: Option<&'static str>| text.filter(|_| role == Role::Node);
        let example = of_node(self.node_example).or(self.example);
        let (default, facts) = (self.show)(defaults);
        Some(Described {
            name: self.name,
            meaning: format!("{}{facts}", of_node(self.node_doc).unwrap_or(self.doc)),
            value: example.map_or(default, str::to_owned),
            has_example: example.is_some(),
            is_commented_out: self.is_commented_out,
            settings: self.rows.iter().filter_map(|row| row.describe(role, defaults)).collect(),
        })
    }
}
