module landline.test/bench-tools

go 1.26.0
