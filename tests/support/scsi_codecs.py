"""The initiator's side of SCSI parameter data of which the product needs only the target's side."""

from collections.abc import Iterable, Sequence

import construct as c

from storage_model.standards.scsi_copy import (
    _CSCD,
    _DC,
    _HEADER,
    _NUL,
    _SEGMENT,
    _SEGMENT_DESCRIPTOR_LENGTH,
    BLOCK_TO_BLOCK_SEGMENT,
    IDENTIFICATION_CSCD,
    CopyRequest,
    Cscd,
    Segment,
)
from storage_model.standards.scsi_log import _PAGE, _PARAMETER
from storage_model.standards.scsi_persistent_reservation import _FULL_STATUS, _REPORT, FullStatus, decode_transport_ids

UNMAP_DESCRIPTOR = c.Struct("lba" / c.Int64ub, "blocks" / c.Int32ub, c.Padding(4))


def encode_copy_request(request: CopyRequest) -> bytes:
    """Encode the parameter list of EXTENDED COPY(LID1)."""
    cscds = b"".join(map(_encode_cscd, request.cscds))
    segments = b"".join(map(_encode_segment, request.segments))
    header = _HEADER.build(
        {
            "list_identifier": request.list_identifier,
            "flags": request.list_id_usage << 3,
            "cscd_list_length": len(cscds),
            "segment_list_length": len(segments),
            "inline_data_length": 0,
        }
    )
    return bytes(header) + cscds + segments


def _encode_cscd(cscd: Cscd) -> bytes:
    designator = cscd.designator
    encoded = designator.encode()  # code set, type, reserved, length: the same four bytes here
    fields = {
        "type_code": IDENTIFICATION_CSCD,
        "device": (_NUL if cscd.null else 0) | cscd.peripheral_type,
        "relative_initiator_port": 0,
        "code_set": encoded[0] & 0x0F,
        "designator_type": designator.association << 4 | designator.designator_type,
        "designator_length": len(designator.value),
        "designator": designator.value.ljust(20, b"\0"),
        "pad": 0,
        "block_length": cscd.block_length,
    }
    return bytes(_CSCD.build(fields))


def _encode_segment(segment: Segment) -> bytes:
    fields = {
        "type_code": BLOCK_TO_BLOCK_SEGMENT,
        "flags": _DC if segment.counts_destination else 0,
        "descriptor_length": _SEGMENT_DESCRIPTOR_LENGTH - 4,
        "source_cscd": segment.source,
        "destination_cscd": segment.destination,
        "blocks": segment.blocks,
        "source_lba": segment.source_lba,
        "destination_lba": segment.destination_lba,
    }
    return bytes(_SEGMENT.build(fields))


def decode_log_page(data: bytes) -> tuple[int, int, bytes]:
    """Return (page code, subpage code, body). Raises ``construct.ConstructError`` for a truncated page."""
    page = _PAGE.parse(data)
    return page.page_code & 0x3F, page.subpage, page.body


def decode_log_parameters(body: bytes) -> Sequence[tuple[int, bytes]]:
    """Return the (parameter code, value) pairs in the body of a log page."""
    return [(parameter.code, parameter.value) for parameter in c.GreedyRange(_PARAMETER).parse(body)]


def unmap_parameter_list(ranges: Iterable[tuple[int, int]]) -> bytes:
    """Encode an UNMAP parameter list from (LBA, blocks) tuples (SBC-3 5.28.2)."""
    body = b"".join(UNMAP_DESCRIPTOR.build({"lba": lba, "blocks": blocks}) for lba, blocks in ranges)
    return (len(body) + 6).to_bytes(2, "big") + len(body).to_bytes(2, "big") + b"\0" * 4 + body


def decode_full_status(data: bytes) -> list[FullStatus]:
    """Decode the descriptors of complete, untruncated READ FULL STATUS data."""
    descriptors = []
    for fields in c.GreedyRange(_FULL_STATUS).parse(_REPORT.parse(data).descriptors):
        (transport_id,) = decode_transport_ids(fields.transport_id, 0)
        descriptors.append(
            FullStatus(
                fields.key,
                transport_id,
                fields.relative_target_port,
                fields.flags.holder,
                fields.scope_and_type,
                fields.flags.all_tg_pt,
            )
        )
    return descriptors
