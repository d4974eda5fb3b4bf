// Undefined names are not reported, because scripts run in three environments: Node.js, browsers and QuickJS.
module.exports = [require("@eslint/js").configs.recommended, { rules: { "no-undef": "off" } }];
