#!/usr/bin/env python3
"""Runs a command with io_uring_setup failing with EPERM, as under a container engine's default seccomp profile."""

import argparse
import ctypes
import errno
import os
import pwd
import shutil
import signal
import struct

IO_URING_SETUP = 425  # on x86-64 and arm64
LOAD_WORD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
SECCOMP_RET_ERRNO, SECCOMP_RET_ALLOW = 0x0005_0000, 0x7FFF_0000
PR_SET_SECCOMP, SECCOMP_MODE_FILTER, PR_SET_NO_NEW_PRIVS = 22, 2, 38


def prctl(option, first, second=0):
    if ctypes.CDLL(None, use_errno=True).prctl(option, *map(ctypes.c_ulong, [first, second, 0, 0])) != 0:
        raise OSError(ctypes.get_errno(), "cannot install a seccomp filter")


def forbid_io_uring():
    instructions = [
        (LOAD_WORD, 0, 0, 0),  # the system call's number
        (JUMP_IF_EQUAL, 0, 1, IO_URING_SETUP),
        (RETURN, 0, 0, SECCOMP_RET_ERRNO | errno.EPERM),
        (RETURN, 0, 0, SECCOMP_RET_ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in instructions))
    program = ctypes.create_string_buffer(struct.pack("HP", len(instructions), ctypes.addressof(code)))
    prctl(PR_SET_NO_NEW_PRIVS, 1)
    prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(program))


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--user", type=pwd.getpwnam, help="run the command as this user; needs root")
parser.add_argument("command", nargs=argparse.REMAINDER)
options = parser.parse_args()
executable = options.command and shutil.which(options.command[0]) or parser.error("name a command that exists")
forbid_io_uring()
if options.user:
    # The user may have no access to the directories above the program.
    executable = os.open(executable, os.O_RDONLY)
    os.set_inheritable(executable, True)
    os.setgroups([])
    os.setgid(options.user.pw_gid)
    os.setuid(options.user.pw_uid)
# Python ignores these, and the command would inherit that.
for ignored in signal.SIGPIPE, signal.SIGXFSZ:
    signal.signal(ignored, signal.SIG_DFL)
os.execve(executable, options.command, os.environ)
