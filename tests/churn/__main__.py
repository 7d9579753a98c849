from ..commands import run_command
from .command import collect_rarely, main

if __name__ == "__main__":
    collect_rarely()
    run_command(main)
