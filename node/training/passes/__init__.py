"""Makes a pass cheaper by trimming and compiling it, and checks that its result stays right."""
