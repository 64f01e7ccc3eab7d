"""The things over which two concurrent steps can conflict."""

from enum import Flag, auto


class Subject(Flag):
    """Something that a step `changes`, or that it `needs` to stay unchanged. `REASONS` has the meanings."""

    NONE = 0
    TABLE = auto()
    CLUSTER = auto()
    COLUMNS = auto()
    TTL = auto()
    OVERWRITES = auto()
    CUSTOMER = auto()
    ACCOUNTS = auto()
    ATTRIBUTES = auto()
    LINK = auto()
    BACKUP = auto()
    MEMBERS = auto()
    AVAILABILITY = auto()
    MODE = auto()
    CENTER = auto()
    SIDE_TABLES = auto()
    CLOCKS = auto()
    SPACE = auto()
    VIEWS = auto()
    FROZEN = auto()
    DEFAULTS = auto()
    UNDO = auto()
    ALERTS = auto()


REASONS = {
    Subject.TABLE: "the model cannot tell whether a statement has reached the lost table or the restored one",
    Subject.CLUSTER: "the nodes that one step acts on are discarded by the other",
    Subject.COLUMNS: "the model must know the names and types that a backup, a grant or a rule has",
    Subject.TTL: "it is undefined whether a statement or a backup includes rows that are just expiring",
    Subject.OVERWRITES: "a correction can undo a concurrent overwrite, as the manual says",
    Subject.CUSTOMER: "the model must know the customer's sites during a statement or a backup",
    Subject.ACCOUNTS: "the model must know a backup's accounts, and a dropped account's messages cannot be replayed",
    Subject.ATTRIBUTES: "the model has one value for each attribute",
    Subject.LINK: "one step would undo the state of the link that the other waits for",
    Subject.BACKUP: "the model has one backup, and one database for its copy",
    Subject.MEMBERS: "a cluster makes one change of members at a time",
    Subject.AVAILABILITY: "one step would start a node that the other keeps down",
    Subject.MODE: "one step would end the read-only mode of the other",
    Subject.CENTER: "the model must know the center's members and its own rows when it is copied or lost",
    Subject.SIDE_TABLES: "the model of the side tables has one state for each row",
    Subject.CLOCKS: "one wrong clock is outvoted only if the others are right",
    Subject.SPACE: "one step would free the disk that the other has filled",
    Subject.VIEWS: "the model must know which views a statement or a backup covers",
    Subject.FROZEN: "the model must know the rows of a window when it freezes",
    Subject.DEFAULTS: "the model must know the defaults that a backup has",
    Subject.UNDO: "one step would make the mistake final that the other is about to undo",
    Subject.ALERTS: "the model must know the alerts, mutes and receiver that a statement or a backup has",
}
