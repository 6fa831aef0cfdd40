"""The table of rules for initiators, from which target/docs/initiator-checks.md is generated."""

from collections.abc import Iterable
from enum import Enum, unique
from typing import Final, Literal

from storage_model.errors import UserError, suggest_name

type Level = Literal["MUST", "SHOULD"]
MUST: Final = "MUST"
"""The standard requires the behaviour, or requires the target to treat its absence as an error."""
SHOULD: Final = "SHOULD"
"""The standard recommends the behaviour, or only implies it."""
RFC = "RFC 7143"


@unique
class Rule(Enum):
    """One requirement on initiators. ``str(rule)`` is the name that users see, such as ``first-burst``."""

    OPCODE = MUST, RFC, "§11.2.1.2", "Use only initiator opcodes."
    RESERVED_FIELD = MUST, RFC, "§11", "Keep reserved bits zero; avoid reserved codes."
    UNUSED_FIELD = MUST, RFC, "§11", "Zero NSG, LUN and RefCmdSN when they are reserved."
    PADDING = SHOULD, RFC, "§11.1", "Pad with zeros."
    AHS = MUST, RFC, "§11.2.1.5, §11.2.2", "Send an AHS only with a command, with a valid type and length."
    DIGEST = MUST, RFC, "§13.1", "Send correct digests."
    SEGMENT_LENGTH = MUST, RFC, "§13.12", "Respect the target's MaxRecvDataSegmentLength."

    LOGIN_ORDER = MUST, RFC, "§4.2.4, §6.3", "Wait for each Login Response; log in once per connection."
    LOGIN_STAGE = MUST, RFC, "§6.3", "Use valid CSG and NSG values."
    LOGIN_FIELDS = MUST, RFC, "§6.3, §11.12", "Use version 0; keep TSIH, CID, ITT and CmdSN constant."
    LOGIN_IMMEDIATE = SHOULD, RFC, "§11.12", "Set the I bit in Login Requests."
    LOGIN_NAMES = MUST, RFC, "§6.3", "Send InitiatorName and TargetName in the first request."
    NAME_FORMAT = MUST, RFC, "§4.2.7", "Use a valid, normalized InitiatorName."
    TEXT_FORMAT = MUST, RFC, "§6.1", "Send NUL-terminated key=value pairs in UTF-8."
    TEXT_SEQUENCE = MUST, RFC, "§6.2, §11.10", "Set the C bit and tags correctly in multi-PDU text."
    TEXT_OVERLAP = MUST, RFC, "§11.10", "Have at most one outstanding Text Request."
    EMPTY_REQUEST = SHOULD, RFC, "§6.2", "Send a Login or Text Request without text only if the exchange needs it."
    KEY_REPEATED = MUST, RFC, "§6.3", "Send each login key once."
    KEY_STAGE = MUST, RFC, "§6.3, §12, §13", "Send only keys allowed in the current login stage."
    KEY_VALUE = MUST, RFC, "§6.2, §13", "Offer valid values, with FirstBurstLength within MaxBurstLength."
    KEY_ANSWER = MUST, RFC, "§6.2", "Answer the target's offers with admissible values."
    VENDOR_KEY = MUST, RFC, "§13.22", "Send X- keys only in normal sessions."
    CHAP_KEYS = MUST, RFC, "§12.1.3", "Offer MD5, and send all required CHAP keys."
    CHAP_ENCODING = MUST, RFC, "§6.1, §12.1.3", "Send CHAP values in a valid encoding and length."
    CHAP_CHALLENGE = MUST, RFC, "§9.2.1", "Never reuse the target's challenge."
    DISCOVERY_REQUEST = SHOULD, RFC, "§4.3", "Send only SendTargets and Logout in discovery."

    CMD_SN = MUST, RFC, "§4.2.2.1", "Increment CmdSN after each non-immediate command."
    CMD_WINDOW = MUST, RFC, "§4.2.2.1, §11.4.11", "Do not exceed MaxCmdSN."
    EXP_STAT_SN = SHOULD, RFC, "§4.2.2.2", "Do not acknowledge an unsent StatSN."
    TASK_TAG = MUST, RFC, "§11.2.1.8", "Give each task a unique, unreserved tag."
    TASK_REFERENCE = MUST, RFC, "§11.5.4, §11.5.5", "Set Referenced Task Tag and RefCmdSN correctly."
    RETRY_CHANGED = MUST, RFC, "§7.2.1", "Keep the flags, LUN and CDB in a retry with the same ITT and CmdSN."
    ABORT_PENDING = MUST, RFC, "§4.2.3.3, §11.2.1.8", "Keep tags and answer R2Ts until the task management response."
    COMMAND_FLAGS = MUST, RFC, "§11.3", "Match the F, R and W bits to the transfer."
    EXPECTED_LENGTH = SHOULD, RFC, "§11.3.4", "Match Expected Data Transfer Length to the CDB."

    UNSOLICITED_DATA = MUST, RFC, "§4.2.5.2, §13.11", "Respect InitialR2T, ImmediateData and command order."
    FIRST_BURST = MUST, RFC, "§4.2.5.2", "Limit unsolicited data to FirstBurstLength and the transfer length."
    BURST_LENGTH = MUST, RFC, "§4.2.5.2, §11.8", "Send exactly the requested or negotiated burst length."
    DATA_TAGS = MUST, RFC, "§11.7.4", "Copy the R2T's tags and LUN into Data-Out."
    DATA_ORDER = MUST, RFC, "§11.7.5, §11.8", "Keep DataSN, offsets and R2Ts in order."
    DATA_ALIGNMENT = SHOULD, RFC, "§11.7.7", "Send multiples of 4 bytes in non-final Data-Out PDUs."
    R2T_UNANSWERED = MUST, RFC, "§4.2.5.2", "Send the data for each R2T."

    NOP_FIELDS = MUST, RFC, "§11.18", "In ping replies, set the I bit and copy TTT and LUN."
    PING_UNANSWERED = MUST, RFC, "§11.18", "Answer each NOP-In ping."
    LOGOUT_IGNORED = MUST, RFC, "§11.9.1", "Log out before the target's deadline."
    LOGOUT_DELAYED = SHOULD, RFC, "§11.9.1", "Send no new commands after the target requests logout."
    AFTER_LOGOUT = MUST, RFC, "§11.14", "Send no request after Logout."
    TIME2WAIT = SHOULD, RFC, "§7.5, §13.15", "After a TCP reset, wait DefaultTime2Wait before reinstating the session."

    ACA = MUST, "SAM-5", "5.2", "Set NACA only if supported."
    CDB_RESERVED = MUST, "SPC-3", "3.3.9", "Keep reserved CDB bits zero."
    INQUIRY_PAGE = MUST, "SPC-4", "6.6.1", "Set EVPD to request a page."
    LBA_RANGE = MUST, "SBC-3", "4.5", "Stay within the capacity."
    TRANSFER_LIMIT = MUST, "SBC-4", "6.6.4", "Respect the maximum transfer lengths."
    UNMAP_LIMIT = MUST, "SBC-4", "6.6.4", "Respect UNMAP's block and descriptor limits."
    WRITE_SAME_LIMIT = MUST, "SBC-4", "6.6.4", "Respect WRITE SAME's limit and WSNZ."

    def __init__(self, level: Level, standard: str, section: str, summary: str) -> None:
        self.level = level
        self.standard = standard
        self.section = section
        self.summary = summary

    def __str__(self) -> str:
        return self.name.lower().replace("_", "-")


def parse_rules(lists: Iterable[str]) -> list[Rule]:
    """Return the rules in comma-separated lists such as ``first-burst,padding``. Raises UserError."""
    rules = {str(rule): rule for rule in Rule}
    names = [name.strip() for each in lists for name in each.split(",")]
    for name in names:
        if name not in rules:
            raise UserError(f"no rule is named {name!r}{suggest_name(name, rules)}")
    return [rules[name] for name in names]
