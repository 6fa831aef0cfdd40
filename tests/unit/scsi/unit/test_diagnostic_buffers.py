"""Limits on the echo buffers of READ BUFFER and WRITE BUFFER (SPC-4 6.49)."""

from storage_model.nexus import ITNexus
from target.scsi.unit.diagnostic_buffers import MAX_ECHO_BUFFERS, DiagnosticBuffers


def nexus(number):
    return ITNexus(f"iqn.2026-11.org.example:{number}", bytes(6))


def test_oldest_echo_buffers_are_evicted_at_the_limit():
    buffers = DiagnosticBuffers()
    for number in range(3 * MAX_ECHO_BUFFERS):
        buffers.write_echo(nexus(number), b"e")
    kept = [number for number in range(3 * MAX_ECHO_BUFFERS) if buffers.read_echo(nexus(number)) is not None]
    assert kept == list(range(2 * MAX_ECHO_BUFFERS, 3 * MAX_ECHO_BUFFERS))
    remembered = [number for number in range(3 * MAX_ECHO_BUFFERS) if buffers.take_overwritten_flag(nexus(number))]
    assert remembered == list(range(MAX_ECHO_BUFFERS, 2 * MAX_ECHO_BUFFERS))


def test_rewriting_an_echo_buffer_evicts_nothing():
    buffers = DiagnosticBuffers()
    for number in range(MAX_ECHO_BUFFERS):
        buffers.write_echo(nexus(number), b"e")
    buffers.write_echo(nexus(5), b"again")
    assert buffers.read_echo(nexus(0)) == b"e" and buffers.read_echo(nexus(5)) == b"again"


def test_echo_buffer_is_dropped_with_its_nexus():
    buffers = DiagnosticBuffers()
    buffers.write_echo(nexus(1), b"e")
    buffers.remove_nexus(nexus(1))
    assert buffers.read_echo(nexus(1)) is None and not buffers.take_overwritten_flag(nexus(1))
